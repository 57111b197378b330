"""The planner's memory estimates match the allocated tensors."""

from __future__ import annotations

import gc
from typing import Any

import pytest
import torch
from torch import nn

from decent_opt import Decentralized
from decent_opt.planner import memory
from decent_opt.planner.job import Job
from decent_opt.testing import run_ranks
from tests.helpers.combinations import quick

WIDTH = 1024


def living() -> int:
    """Bytes of all tensors of the process, each memory once."""
    gc.collect()
    storages = {t.untyped_storage().data_ptr(): t.untyped_storage().nbytes() for t in gc.get_objects() if is_dense(t)}
    return sum(storages.values())


def is_dense(thing: object) -> bool:
    return type(thing) in (torch.Tensor, nn.Parameter) and thing.layout == torch.strided  # type: ignore[attr-defined]


def train(rank: int, options: dict[str, Any]) -> list[object]:
    """A few rounds; whatever the worker has made stays."""
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(2)))
    optimizer = Decentralized(torch.optim.AdamW(model.parameters(), lr=1e-3), model=model, **options)
    for _ in range(3):
        model(torch.randn(1, WIDTH)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad(set_to_none=False)
    return [model, optimizer]


@pytest.mark.parametrize("workers", quick([2], [2, 4]))
def test_allocated_memory_matches_plan(workers: int) -> None:
    job = Job(workers, 2 * WIDTH**2, 1.0)
    before = living()
    kept = run_ranks(train, workers, "loopback", ({"algorithm": "cpd", "period": 1},))
    held = (living() - before) / workers
    planned = job.weight_bytes + job.gradient_bytes + memory.moments(job) + memory.cpd_state(job, job.trained)
    assert held == pytest.approx(planned, rel=0.1), (held / job.nbytes, planned / job.nbytes)
    assert len(kept) == workers
