"""Megatron-Core's `GPTModel` and distributed optimizer train behind `decent-opt run`."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from tests.programs.two_hosts import HERE, STEPS, TIMEOUT, check_same_training, train, train_both

pytestmark = [pytest.mark.long, pytest.mark.timeout(3 * TIMEOUT + 100)]

# Megatron would compile its small fused functions.
COMMAND = (
    "env TORCHDYNAMO_DISABLE=1 torchrun --nnodes $NNODES --node-rank $NODE_RANK --nproc-per-node $NPROC_PER_NODE "
    f"--master-addr $MASTER_ADDR --master-port $MASTER_PORT {HERE / 'megatron_training.py'} {STEPS}"
)


def test_gpt_trains_alike_and_its_checkpoint_resumes_without_us(tmp_path: Path) -> None:
    plain, ours = train_both(tmp_path, f"{COMMAND} 0")
    check_same_training(plain, ours)
    resumed = train(tmp_path / "resumed", f"{COMMAND} {STEPS - 1} {ours.folder}", ())
    assert torch.equal(resumed.losses[:, 0], ours.losses[:, -1])
    assert resumed.losses[:, 1].mean() < 1.02 * ours.losses[:, -1].mean()
    assert resumed.losses[:, -1].mean() < ours.losses[:, -1].mean()
