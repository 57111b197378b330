"""Closing an optimizer releases its resources immediately."""

from __future__ import annotations

import gc
import os
import weakref
from typing import Any

import pytest
import torch
from torch import nn

from decent_opt import DecentError, Decentralized
from decent_opt.testing import RankPool


def held() -> tuple[int, int]:
    """Threads of the process, native ones too, and open files."""
    return len(os.listdir("/proc/self/task")), len(os.listdir("/proc/self/fd"))


def trained(options: dict[str, Any], rank: int) -> tuple[Decentralized, weakref.ref[Any]]:
    model = nn.Sequential(nn.Linear(4, 2), nn.BatchNorm1d(2))
    optimizer = Decentralized(
        torch.optim.SGD(model.parameters(), lr=0.1), model=model, period=2, **{"algorithm": "pd", **options}
    )
    for step in range(3):
        optimizer.zero_grad()
        model(torch.randn(8, 4, generator=torch.Generator().manual_seed(step + rank))).square().mean().backward()
        optimizer.step()
    optimizer.consensus_()
    transport: Any = optimizer.rounds.transport
    group = weakref.ref(transport.group)
    optimizer.close()
    return optimizer, group


def one_after_the_other(rank: int, options: dict[str, Any]) -> tuple[list[tuple[int, int]], bool, str]:
    gc.disable()  # nothing may need it
    try:
        counts = []
        for _ in range(10):
            closed, group = trained(options, rank)
            counts.append(held())
        try:
            closed.consensus_()
            refusal = ""
        except DecentError as error:
            refusal = str(error)
        return counts, group() is None, refusal
    finally:
        gc.enable()


@pytest.mark.skipif(not os.path.isdir("/proc/self/task"), reason="counts threads and files as Linux shows them")
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({}, marks=pytest.mark.long),
        {"algorithm": "cpd-paper"},
        pytest.param({"on_peer_loss": "continue"}, marks=pytest.mark.long),
    ],
)
def test_repeated_training_does_not_leak(ranks: RankPool, options: dict[str, Any]) -> None:
    for counts, gone, refusal in ranks.run(one_after_the_other, 2, (options,)):
        assert gone
        assert counts[-1][1] == counts[1][1], counts
        assert counts[-1][0] <= counts[1][0] + 1, counts  # a thread that ends may still be listed
        assert "was closed" in refusal
