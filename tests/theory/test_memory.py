"""The planner's memory estimates match the allocated tensors."""

from __future__ import annotations

import gc
from typing import Any

import pytest
import torch
from torch import nn

from decent_opt import Decentralized, LocalAdamW
from decent_opt.testing import run_ranks
from decent_opt.theory import memory
from decent_opt.theory.methods import methods
from decent_opt.theory.time import Job
from tests.helpers.combinations import quick

WIDTH = 1024


def living() -> int:
    """Bytes of all tensors of the process, each memory once."""
    gc.collect()
    storages = {t.untyped_storage().data_ptr(): t.untyped_storage().nbytes() for t in gc.get_objects() if is_dense(t)}
    return sum(storages.values())


def is_dense(thing: object) -> bool:
    return type(thing) in (torch.Tensor, nn.Parameter) and thing.layout == torch.strided  # type: ignore[attr-defined]


def train(rank: int, local_adamw: bool, options: dict[str, Any]) -> list[object]:
    """A few rounds; whatever the worker has made stays."""
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(2)))
    if local_adamw:
        optimizer: Any = LocalAdamW(model.parameters(), lr=1e-3, model=model, **options)
    else:
        optimizer = Decentralized(torch.optim.AdamW(model.parameters(), lr=1e-3), model=model, **options)
    for _ in range(options.get("period", 1) * 3 + options.get("warmup_steps", 0)):
        model(torch.randn(1, WIDTH)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad(set_to_none=False)
    return [model, optimizer]


@pytest.mark.parametrize(
    ("workers", "name"),
    quick(
        [(2, "cpd")],
        [
            (4, "cpd"),
            (2, "cpd"),
            (4, "pd, period 4, LocalAdamW"),
            (4, "pd, period 8, overlapped"),
        ],
    ),
)
def test_allocated_memory_matches_plan(workers: int, name: str) -> None:
    job = Job(workers, 2 * WIDTH**2, 1.0)
    method = next(method for method in methods(job) if method.name == name)
    options = {"period": method.period} | method.options | ({"warmup_steps": 2} if method.warmup else {})
    before = living()
    kept = run_ranks(train, workers, "loopback", (method.local_adamw, options))
    held = (living() - before) / workers
    planned = memory.training(job, sharded=False) + method.memory
    assert held == pytest.approx(planned, rel=0.1), (held / job.nbytes, planned / job.nbytes)
    assert len(kept) == workers
