"""Overlapped rounds lose no update when the optimizer is saved, copied, evaluated or closed."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor

from decent_opt import PDSGDM, ConfigError
from decent_opt.testing import RankPool, run_ranks
from tests.helpers.combinations import each_once, quick
from tests.helpers.delayed import Delayed
from tests.helpers.training import INTERRUPTIONS, model_of, resumes_exactly, train

OPTIONS: dict[str, Any] = {"lr": 0.05, "period": 4, "overlap_steps": 3, "outer_momentum": 0.5}


@pytest.mark.parametrize(("cut", "how"), each_once([3, 4, 5, 7, 10], INTERRUPTIONS))
def test_nothing_in_flight_is_lost(how: str, cut: int) -> None:
    assert run_ranks(resumes_exactly, 3, "loopback", (PDSGDM, OPTIONS, cut, how), timeout=60) == [True] * 3


def consensus_in_flight(rank: int) -> tuple[Tensor, Tensor]:
    model = model_of()
    optimizer = PDSGDM(model.parameters(), **{**OPTIONS, "outer_momentum": 0.0})
    before = train(model, optimizer, rank, range(5))
    optimizer.consensus_()
    after = torch.cat([p.detach().reshape(-1) for p in model.parameters()])
    assert optimizer.param_groups[0]["decent_due"] is None
    return before, after


def test_consensus_completes_the_round_in_flight() -> None:
    results = run_ranks(consensus_in_flight, 3, "loopback")
    mean = torch.stack([before for before, _ in results]).mean(0)
    for _, after in results:
        assert torch.equal(after, results[0][1])
        assert torch.allclose(after, mean, atol=1e-6)  # corrections of a doubly stochastic W sum to zero


def exposed(rank: int, overlap: int, share: float) -> tuple[list[float], float]:
    """Return the simulated seconds waited in each round, and the delay, which is a share of a period's compute."""
    period, rounds, compute = 5, 3, 0.08
    model = model_of()
    optimizer = PDSGDM(model.parameters(), lr=0.01, period=period, overlap_steps=overlap, timeout=60)
    delay = share * period * compute
    delayed = Delayed(optimizer.rounds.transport, delay)
    optimizer.rounds.algorithm.gossip.transport = delayed
    optimizer.rounds.algorithm.overlapped_gossip.transport = delayed
    with delayed.clock():
        for step in range(period * (rounds + 1)):
            delayed.compute(compute)
            train(model, optimizer, rank, range(step, step + 1))
        records = [r for r in optimizer.monitor.records if r.kind == "gossip"][:rounds]
        optimizer.close()
    return [sum(r.wait_seconds.values()) for r in records], delay


@pytest.mark.parametrize("share", quick([0.9], [0.5, 0.9]))
def test_communication_overlaps_with_compute(ranks: RankPool, share: float) -> None:
    hidden = ranks.run(exposed, 2, (5, share))
    shown = ranks.run(exposed, 2, (0, share))
    for (waited, delay), (waited_without, _) in zip(hidden, shown, strict=True):
        assert waited == [0.0] * 3
        assert waited_without == pytest.approx([delay] * 3)


def test_invalid_arguments_raise() -> None:
    for options, text in (
        (
            {"period": 4, "overlap_steps": 5},
            r"overlap_steps must be an integer from 0 to the number of steps between two rounds \(4\), got 5",
        ),
        ({"overlap_steps": -1}, "overlap_steps must be .*got -1"),
        ({"overlap_steps": 2, "momentum_sync": "average"}, 'momentum_sync must be "local" with overlap_steps'),
        ({"message_dtype": "int8"}, "message_dtype must be .*got 'int8'"),
    ):
        with pytest.raises(ConfigError, match=text):
            PDSGDM(model_of().parameters(), **options)
