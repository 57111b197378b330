"""`scale_steps` on a GPU: the same factor as on a CPU, without a host synchronization."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from emulated_gpu.checks import Counts, counted
from torch import Tensor, nn

from decent_opt import Decentralized
from decent_opt.testing import RankPool

STEPS = 10
TENSORS = 8


def train(rank: int, device: str, flags: dict[str, Any], scale_steps: bool = True) -> tuple[Tensor, list[Counts]]:
    parameters = [nn.Parameter(torch.ones(300, device=device)) for _ in range(TENSORS)]
    if flags.get("capturable"):
        flags = {"lr": torch.tensor(1e-4, device=device), "capturable": device == "cuda"}
    base = torch.optim.AdamW(parameters, **{"lr": 1e-4} | flags)
    optimizer = Decentralized(base, algorithm="cpd", period=1, compressor="identity", scale_steps=scale_steps)
    gradients = torch.randn(STEPS, TENSORS, 300, generator=torch.Generator().manual_seed(rank)).to(device)
    work = []
    for step in range(STEPS):
        for parameter, gradient in zip(parameters, gradients[step], strict=True):
            parameter.grad = gradient.clone()
        if device == "cuda":
            torch.cuda.synchronize()  # A step takes longer than the last round's copies.
        with counted() as counts:
            optimizer.step()
        work.append(counts)
    optimizer.close()
    return torch.cat(parameters).detach().cpu(), work


@pytest.mark.gpu
@pytest.mark.parametrize("flags", [{"fused": True}, {"capturable": True}], ids=str)
def test_factor_is_that_of_the_cpu(ranks: RankPool, flags: dict[str, Any]) -> None:
    on_gpu, on_cpu, plain = (
        ranks.run(train, 2, case)[0][0] for case in [("cuda", flags), ("cpu", flags), ("cpu", flags, False)]
    )
    assert (on_gpu - on_cpu).norm() < 0.01 * (plain - on_cpu).norm()  # Only the rounding of weights of size 1 differs.


@pytest.mark.emulated
@pytest.mark.parametrize("flags", [{"fused": True}, {"capturable": True}], ids=str)
def test_factor_adds_no_host_sync_and_few_launches(ranks: RankPool, flags: dict[str, Any]) -> None:
    scaled, plain = (ranks.run(train, 2, ("cuda", flags, on))[0][1] for on in (True, False))
    assert [counts.syncs.total() for counts in scaled] == [counts.syncs.total() for counts in plain]
    assert scaled[-1].launches - plain[-1].launches <= 40


def at_a_high_rate(rank: int) -> tuple[list[float], set[str]]:
    weight = nn.Parameter(torch.full((64, 256), 0.02, device="cuda"))
    optimizer = Decentralized(torch.optim.AdamW([weight], 1e-5), algorithm="cpd")
    for gradient in torch.randn(STEPS, 64, 256, generator=torch.Generator().manual_seed(rank)).cuda():
        weight.grad = gradient.clone()
        optimizer.step()
        optimizer.param_groups[0]["lr"] = 1e-3
    optimizer.close()
    return weight.detach().flatten().tolist(), {record.kind for record in optimizer.monitor.records}


@pytest.mark.gpu
def test_a_rate_that_becomes_high_makes_the_replicas_equal(ranks: RankPool) -> None:
    first, second = ranks.run(at_a_high_rate, 2)
    assert first == second
    assert first[1] == {"gossip", "gradient"}
