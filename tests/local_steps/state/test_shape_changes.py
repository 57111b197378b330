"""A table that gets more rows or fewer while it trains, or another dtype or memory, with any algorithm."""

from __future__ import annotations

import random
import re
from typing import Any

import pytest
import torch
from torch import Tensor

from decent_opt import Decentralized
from decent_opt.testing import RankFailed, run_ranks

LR, N, WIDTH = 0.1, 3, 5
CHANGES = ["replace", "replace all", "data", "resize", "set", "reset", "transpose", "spread", "double", "half"]


def resized(x: Tensor, rows: int) -> Tensor:
    """Cut, or with rows of zeros at the end."""
    return torch.cat([x, x.new_zeros(max(0, rows - len(x)), *x.shape[1:])])[:rows].clone()


def change(optimizer: Decentralized, table: torch.nn.Parameter, how: str, rows: int) -> torch.nn.Parameter:
    """In one of the ways in which programs do it; the values of rows that stay are the same."""
    x = table.detach()
    if how in ("replace", "replace all", "reset"):
        new = torch.nn.Parameter(x.clone() if how == "reset" else resized(x, rows))
        entries = optimizer.state.pop(table, {})
        if how == "replace all":  # ours, too, as if they were moments
            entries = {key: resized(entry, rows) for key, entry in entries.items()}
        if how == "reset":
            entries = {key: torch.zeros_like(entry) for key, entry in entries.items()}
        optimizer.state[new] = entries
        optimizer.param_groups[0]["params"][0] = new
        return new
    if how == "data":
        table.data = resized(x, rows)
    elif how == "resize":
        before = x.clone()
        table.requires_grad_(False).resize_(rows, WIDTH).copy_(resized(before, rows)).requires_grad_(True)
    elif how == "set":
        with torch.no_grad():
            table.set_(resized(x, rows))
    elif how == "transpose":
        table.data = x.t().contiguous().t()
    elif how == "spread":
        table.data = torch.zeros(len(x), 2 * WIDTH, dtype=x.dtype)[:, ::2].copy_(x)
    else:
        table.data = x.double() if how == "double" else x.half()
    return table


def work(rank: int, options: dict[str, Any], seed: int) -> tuple[Tensor, Tensor]:
    """The workers' average, and what it has to be: it moves by the mean gradient, whoever mixes with whom."""
    draws, rest = random.Random(seed), torch.nn.Parameter(torch.zeros(7))
    table = torch.nn.Parameter(torch.zeros(20, WIDTH))
    expected = table.detach().double()
    optimizer = Decentralized(torch.optim.SGD([table, rest], lr=LR), timeout=20, **{"algorithm": "pd", **options})
    for _ in range(30):
        if draws.random() < 0.4:
            how, rows = draws.choice(CHANGES), draws.randrange(1, 3000)
            table = change(optimizer, table, how, rows)
            expected = resized(expected, len(table))
        table.grad = table.detach() - 1 - rank
        rest.grad = rest.detach() - rank
        optimizer.step()
        expected += LR * (N / 2 + 0.5 - expected)
    optimizer.consensus_()
    optimizer.close()
    return table.detach().double(), expected


@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.long)])
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"algorithm": "onebit"}, marks=pytest.mark.long),
        {"algorithm": "cpd-paper", "compressor": "topk:share=0.3", "period": 2, "order": "fresh"},
        {"algorithm": "cpd-paper", "period": 4, "parts": 2},
        {"period": 1},
        {"period": 4, "parts": 2, "bucket_mb": 0.01},
        {"period": 3, "overlap_steps": 1},
        {"period": 2, "global_every": 3, "momentum_sync": "average"},
    ],
    ids=str,
)
def test_the_average_follows_the_mean_gradient(options: dict[str, Any], seed: int) -> None:
    found = run_ranks(work, N, "loopback", (options, seed), timeout=60)
    for x, expected in found:
        assert torch.equal(x, found[0][0])
        # A change to 16 bits rounds to 11, and 8 of them may do so at values of up to 2.
        assert (x - expected).abs().max() < 8 * 2**-11


def unlike(rank: int, rows: list[int], options: dict[str, Any]) -> None:
    table = torch.nn.Parameter(torch.zeros(20, WIDTH))
    optimizer = Decentralized(torch.optim.SGD([table], lr=LR), timeout=20, **{"algorithm": "pd", **options})
    for step in range(12):
        if step == 6 and rows[rank] != 20:
            table = change(optimizer, table, "replace", rows[rank])
        table.grad = table.detach() - rank
        optimizer.step()


@pytest.mark.parametrize(
    "options",
    [{"algorithm": "onebit"}, {"period": 2}, {"period": 2, "overlap_steps": 1}, {"period": 2, "global_every": 1}],
)
@pytest.mark.parametrize(
    ("rows", "said"),
    [
        ([30, 40, 30], "must be the same on all ranks"),
        ([20, 30, 20], "(must be the same on all ranks|the same step on all ranks)"),
    ],
)
def test_shapes_that_differ_are_rejected(options: dict[str, Any], rows: list[int], said: str) -> None:
    with pytest.raises(RankFailed) as failed:
        run_ranks(unlike, N, "loopback", (rows, options), timeout=30)
    assert len(failed.value.reports) == N
    for report in failed.value.reports.values():
        last = report.strip().splitlines()[-1]
        assert re.search(said, last), last
