"""Weights that all hosts have on disk do not cross the network, and the job starts from the plain run's bits."""

from __future__ import annotations

from importlib.metadata import version

import pytest

from tests.helpers.pretrained import ENGINES, VARIANTS, check_pretrained

pytestmark = [
    pytest.mark.timeout(900),
    pytest.mark.skipif(version("transformers").startswith("4."), reason="Its Trainer cannot shard on CPUs."),
]


def test_each_engine_starts_from_its_own_files(tmp_path):
    scenarios = ["ddp-lora", "zero2-equal", "zero3-tied", "zero3-other_file", "fsdp2-tied", "fsdp2-other_file"]
    check_pretrained(tmp_path, scenarios, (1, 2))


@pytest.mark.long
@pytest.mark.parametrize("hosts", [(2, 2), (1, 1, 1)], ids=str)
@pytest.mark.parametrize("engine", ENGINES)
def test_whatever_differs_comes_from_rank_0(tmp_path, engine, hosts):
    check_pretrained(tmp_path, [f"{engine}-{variant}" for variant in VARIANTS], hosts)


@pytest.mark.long
def test_quantized_weights(tmp_path):
    pytest.importorskip("bitsandbytes")
    check_pretrained(tmp_path, [f"{engine}-quantized" for engine in ENGINES], (1, 1))
