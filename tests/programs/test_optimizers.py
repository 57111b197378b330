"""Lion and the low-bit optimizers train under `sparse`. They are not in .venv, where transformers would import them."""

import sys
from pathlib import Path

import pytest

from decent_opt.testing import RankPool
from tests.sparse.autoencoder import trains_like_plain

PACKAGES = Path(__file__).parents[2] / ".venv-programs" / "optimizers"

pytestmark = [pytest.mark.long, pytest.mark.skipif(not PACKAGES.exists(), reason="run `make programs` first")]


def trains(rank, *arguments):
    sys.path.append(str(PACKAGES))
    trains_like_plain(rank, *arguments)


@pytest.mark.parametrize(
    ("engine", "name", "lr"),
    [
        ("ddp", "lion_pytorch:Lion", 1e-3),
        ("fsdp2", "lion_pytorch:Lion", 1e-3),
        ("ddp", "bitsandbytes.optim:AdamW8bit", 3e-3),
        ("ddp", "bitsandbytes.optim:Lion8bit", 1e-3),
        ("ddp", "torchao.optim:AdamW4bit", 3e-3),
        ("fsdp2", "torchao.optim:AdamW8bit", 3e-3),
    ],
)
def test_an_optimizer_trains_with_slices(engine, name, lr):
    with RankPool(timeout=200) as pool:
        pool.run(trains, 2, (engine, name, {"lr": lr}))
