"""Lightning's sharded strategies train behind `decent-opt run`, with ranks that Lightning starts itself."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.programs.two_hosts import HERE, STEPS, TIMEOUT, Run, check_same_training, installed, train_both

pytestmark = [pytest.mark.long, pytest.mark.timeout(2 * TIMEOUT + 100)]


def train_with(strategy: str, folder: Path) -> tuple[Run, Run]:
    return train_both(folder, f"python {HERE / 'lightning_script.py'} {strategy} {STEPS}", [installed("lightning")])


def test_model_parallel_strategy(tmp_path: Path) -> None:
    plain, ours = train_with("model_parallel", tmp_path)
    check_same_training(plain, ours)


def test_zero3_with_full_weights(tmp_path: Path) -> None:
    plain, ours = train_with("zero3", tmp_path)
    check_same_training(plain, ours)
    # Only rank 0 copies the checkpoint into the model. With half of the shards, the loss would be 3.5.
    assert ours.losses[:, 0].min() > 4.5
