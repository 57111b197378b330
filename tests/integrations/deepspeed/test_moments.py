"""Second moments are corrected wherever DeepSpeed stores the optimizer's parameters."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor

from decent_opt.testing import RankPool
from tests.helpers.combinations import quick
from tests.integrations.deepspeed import small_deepspeed as small
from tests.integrations.deepspeed.small_deepspeed import Cell

pytest.importorskip("deepspeed", reason="deepspeed is not installed")
pytestmark = pytest.mark.timeout(200)
BETA1, BETA2 = 0.8, 0.95


def corrected(rank: int, cell: Cell, block: dict[str, Any]) -> list[tuple[Tensor, Tensor]]:
    """Each second moment, and what it is by the formula."""
    from decent_opt.integrations.deepspeed import initialize

    small.ready()
    model = small.net()
    base = torch.optim.AdamW(model.parameters(), lr=1e-3, betas=(BETA1, BETA2))
    engine = initialize(model=model, config=small.settings(cell, block), optimizer=base)[0]
    seen: dict[Tensor, list[Tensor]] = {}

    def see(optimizer: torch.optim.Optimizer, args: object, kwargs: object) -> None:
        for group in optimizer.param_groups:
            for p in group["params"]:
                seen.setdefault(p, []).append(p.grad.clone())

    engine.basic_optimizer.register_step_pre_hook(see)
    list(small.train(engine, cell, rank, range(4)))
    workers = engine.decent.rounds.transport.size
    found = []
    for p, gradients in seen.items():
        entries = engine.basic_optimizer.state[p]
        m, v = torch.zeros_like(p), torch.zeros_like(p)
        earlier = int(entries["step"]) - len(gradients)  # with ZeRO a step without gradients makes the state
        for t, g in enumerate(gradients, start=1 + earlier):
            m = BETA1 * m + (1 - BETA1) * g
            mean = m / (1 - BETA1**t)
            v = BETA2 * v + (1 - BETA2) * (mean**2 + (g - mean) ** 2 / workers)
        found.append((entries["exp_avg_sq"].detach().clone(), v.detach()))
    engine.decent.close()
    return found


@pytest.mark.parametrize("cell", quick([Cell(2)], [Cell(0), Cell(0, "bf16"), Cell(1), Cell(2), Cell(3)]), ids=str)
def test_the_second_moment_is_that_of_all_workers(deepspeed_ranks: RankPool, cell: Cell) -> None:
    block = {**small.block_of(cell, period=100), "averaged_moment": True}
    for moments in deepspeed_ranks.run(corrected, 4 if cell.stage else 2, (cell, block)):
        assert moments
        for found, expected in moments:
            torch.testing.assert_close(found, expected)
