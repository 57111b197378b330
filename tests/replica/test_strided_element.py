"""A tensor with one element counts as contiguous with any stride, but torch views it as bytes only with stride 1."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from decent_opt import Decentralized, checkpoint
from decent_opt.checkpoint.export import write
from decent_opt.communication import connect
from decent_opt.replica.collectives import broadcast_
from decent_opt.testing import run_ranks


def strided(value: float, dtype: torch.dtype = torch.float32) -> Tensor:
    return torch.full((1, 4), value, dtype=dtype)[:, 0]


def train_and_save(rank: int, options: dict[str, Any], folder: str) -> tuple[float, int]:
    model = nn.Module()
    model.weight = nn.Parameter(strided(1.0))
    model.register_buffer("count", strided(7 + rank * options["sync_init"], torch.int64))
    optimizer = Decentralized(torch.optim.SGD(model.parameters(), lr=0.5), model=model, **options)
    model.weight.grad = strided(2.0 * rank)
    optimizer.step()
    optimizer.consensus_()
    checkpoint.save(folder, model=model, optimizer=optimizer)
    optimizer.close()
    return model.weight.item(), model.count.item()


@pytest.mark.parametrize("sync_init", [False, True])
@pytest.mark.parametrize("algorithm", ["allreduce", "cpd"])
def test_strided_parameter_and_buffer_train(algorithm: str, sync_init: bool, tmp_path: Path) -> None:
    options = {"algorithm": algorithm, "sync_init": sync_init}
    assert run_ranks(train_and_save, 2, "loopback", (options, str(tmp_path / "saved")), timeout=60) == [(0.5, 7)] * 2


def test_export_writes_strided_tensors(tmp_path: Path) -> None:
    tensors = {"one": strided(3.0), "transposed": torch.arange(6.0).view(2, 3).T}
    loaded = load_file(write(tmp_path / "model.safetensors", tensors, tensors.__getitem__))
    assert all(torch.equal(loaded[name], tensor) for name, tensor in tensors.items())


def broadcast_at_end_of_training(rank: int) -> float:
    value = strided(rank)
    broadcast_(connect(), [value], bucket_bytes=1024, source=1)
    return value.item()


def test_final_sync_broadcasts_a_strided_element() -> None:
    assert run_ranks(broadcast_at_end_of_training, 2, "loopback", timeout=60) == [1.0, 1.0]
