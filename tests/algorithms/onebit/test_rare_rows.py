"""Rows of an embedding table that one worker sees at a time move as far as under DDP."""

from __future__ import annotations

import copy
from collections.abc import Callable

import pytest
import torch
from torch import Tensor, nn

from decent_opt import Decentralized
from decent_opt.state.param_groups import RARE_ROWS
from decent_opt.testing import run_ranks
from tests.reference.onebit import GlobalModelSimulator
from tests.reference.rules import AdamW

ROWS, WIDTH, WORKERS, LR = 1536, 2, 3, 0.01
START = torch.randn(ROWS, WIDTH, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
Rows = Callable[[int, int], Tensor]


def random_rows(rank: int, step: int, count: int = 24) -> Tensor:
    return torch.randint(ROWS, (count,), generator=torch.Generator().manual_seed(WORKERS * step + rank))


def gradient(rank: int, step: int, rows: Rows = random_rows) -> Tensor:
    noise = torch.randn(ROWS, WIDTH, generator=torch.Generator().manual_seed(WORKERS * step + rank), dtype=START.dtype)
    return torch.zeros(ROWS, 1).index_fill_(0, rows(rank, step), 1) * (1 + noise / 4)


def make(values: Tensor) -> tuple[Tensor, Decentralized]:
    table = nn.Parameter(values.detach().clone())
    return table, Decentralized(torch.optim.AdamW([table], LR, weight_decay=0), algorithm="onebit", waiting_rounds=20)


def train(rank: int, steps: int, rows: Rows = random_rows, saved_at: int = 0) -> tuple[Tensor, str | None]:
    table, optimizer = make(START)
    for step in range(1, steps + 1):
        table.grad = gradient(rank, step, rows)
        optimizer.step()
        if step == saved_at:
            state = copy.deepcopy(optimizer.state_dict())
            own = table.detach()
            table, optimizer = make(START)
            table.data.copy_(own)  # construction has broadcast rank 0's values
            optimizer.load_state_dict(state)
    optimizer.close()
    return table.detach(), optimizer.param_groups[0].get(RARE_ROWS)


@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        pytest.param(random_rows, "0", marks=pytest.mark.long),
        (lambda rank, step: torch.arange(24), None),  # as in a table of positions
        pytest.param(lambda rank, step: random_rows(rank, step, ROWS), None, marks=pytest.mark.long),
        (lambda rank, step: torch.arange(0), None),
    ],
    ids=["rare", "shared", "dense", "unused"],
)
def test_which_tables_have_rare_rows(rows: Rows, expected: str | None) -> None:
    assert [found for _, found in run_ranks(train, WORKERS, "loopback", (17, rows), timeout=60)] == [expected] * WORKERS


@pytest.mark.long
def test_a_row_that_one_worker_sees_once_moves_as_under_ddp() -> None:
    def rows(rank: int, step: int) -> Tensor:
        return torch.arange(8) + 8 * (WORKERS * step + rank)

    table = nn.Parameter(START.clone())
    adamw = torch.optim.AdamW([table], LR, weight_decay=0)
    for step in range(1, 61):
        table.grad = sum(gradient(rank, step, rows) for rank in range(WORKERS)) / WORKERS
        adamw.step()
    found = torch.stack([x for x, _ in run_ranks(train, WORKERS, "loopback", (60, rows), timeout=60)]).mean(0)
    seen = slice(8 * WORKERS * 33, 8 * WORKERS * 45)  # in steps 33 to 44, between two second-moment syncs
    # The estimate's term for the first moment shortens the later steps of such a row.
    assert 0.7 < float((found - START)[seen].mean() / (table.detach() - START)[seen].mean()) < 1.1


@pytest.mark.parametrize(
    "saved_at", [pytest.param(0, marks=pytest.mark.long), pytest.param(16, marks=pytest.mark.long), 22]
)
def test_matches_reference_after_resume(saved_at: int) -> None:
    simulator = GlobalModelSimulator.one_bit_sync(
        START.flatten(),
        lambda worker, x, step: gradient(worker, step).flatten(),
        AdamW(LR, weight_decay=0),
        workers=WORKERS,
        bucket_sizes=[ROWS * WIDTH // WORKERS] * WORKERS,
    )
    simulator.waiting = 20
    simulator.rule.tables = [torch.arange(ROWS * WIDTH).view(ROWS, WIDTH)]
    for _ in range(26):
        simulator.step()
    found = run_ranks(train, WORKERS, "loopback", (26, random_rows, saved_at), timeout=60)
    torch.testing.assert_close(torch.stack([x.flatten() for x, _ in found]), simulator.X, rtol=0, atol=1e-9)
