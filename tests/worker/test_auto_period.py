"""`period="auto"`: the workers find out how often an exchange fits, and agree."""

from __future__ import annotations

import time
from typing import Any
from unittest import mock

import pytest
import torch
from torch import nn

from decent_opt import ConfigError, DecentConfig, Decentralized
from decent_opt.communication.loopback import LoopbackTransport, LoopbackWorld
from decent_opt.monitoring import Monitor
from decent_opt.testing import RankPool, run_ranks
from decent_opt.worker.auto_period import LONGEST, AutoPeriod
from decent_opt.worker.worker import Worker


@pytest.mark.parametrize(
    ("overlaps", "step", "codec", "transfer_seconds", "period"),
    [
        (True, 0.1, 0.001, 0.09, 1),  # both fit
        (True, 0.1, 0.001, 0.35, 4),  # the message needs 3.5 steps
        (True, 0.1, 0.02, 0.0, 4),  # 0.02 of 0.42 s
        (False, 0.1, 0.0, 0.1, 19),  # 0.1 of 2 s
        (False, 0.1, 0.0, 0.001, 1),
        (True, 1e-9, 1.0, 1.0, LONGEST),
    ],
)
def test_period_formula(overlaps: bool, step: float, codec: float, transfer_seconds: float, period: int) -> None:
    assert AutoPeriod(0.05, overlaps).period(step, codec, transfer_seconds) == period


def test_step_time_includes_device_time() -> None:
    """In the rounds that measure; else the host does not wait."""
    pace, runner = AutoPeriod(0.05, True), mock.MagicMock()
    runner.monitor.records[-1].kind = "average"
    waits = []
    for _ in range(9):
        with mock.patch.object(torch.cuda, "synchronize") as waited:
            ended = pace.end_step(torch.device("cuda", 0))
        pace.after_round(runner, ended)
        waits.append(waited.call_count)
    assert waits == [1, 1, 0, 1, 0, 0, 0, 1, 0]


STEP, WAY = 0.02, 0.07


def train(rank: int, steps: int) -> tuple[list[int], int]:
    """Train with 20 ms steps and 70 ms to send the whole model, then resume from the state without "auto"."""
    x = nn.Parameter(torch.zeros(100_000))
    optimizer = Decentralized(torch.optim.SGD([x], lr=0.1), algorithm="cpd", period="auto")
    transport = optimizer.rounds.transport
    post, whole = transport.post, list[int]()

    def slow_post(*args: Any) -> Any:
        pending, began = post(*args), time.perf_counter()
        whole.extend(buffer.nbytes for buffer in args[0].values())
        way = WAY * whole[-1] / whole[0]
        wait = pending.wait

        def slow_wait() -> Any:
            left = max(0.0, began + way - time.perf_counter())
            time.sleep(left)
            traffic = wait()
            traffic.wait_seconds = {1 - rank: left}
            return traffic

        pending.wait = slow_wait
        return pending

    transport.post = slow_post  # type: ignore[method-assign]
    periods = []
    for _ in range(steps):
        time.sleep(STEP)
        x.grad = x.detach() - rank
        optimizer.step()
        periods.append(optimizer.param_groups[0]["period"])
    resumed = Decentralized(torch.optim.SGD([x], lr=0.1), algorithm="cpd")
    resumed.load_state_dict(optimizer.state_dict())
    return periods, resumed.param_groups[0]["period"]


def test_selects_shortest_period_that_overlaps(ranks: RankPool) -> None:
    (first, resumed), (second, also) = ranks.run(train, 2, (40,))
    assert first == second and first[0] == 1 and first[-1] > 1  # 4 on a quiet machine
    assert resumed == also == first[-1]


@pytest.mark.parametrize("period", ["often", "auto:share=2", "auto:speed=1", "auto:share=x", ""])
def test_invalid_period_string_raises(period: str) -> None:
    with pytest.raises(ConfigError, match=r'period must be an integer .* or "auto", got'):
        DecentConfig(algorithm="pd", period=period)


def on_two_hosts(rank: int, inside: list[LoopbackWorld], across: list[LoopbackWorld]) -> list[int]:
    """Each rank measures other times, and the period follows from their last digits."""
    host, place = divmod(rank, 2)
    x = nn.Parameter(torch.zeros(1000))
    rounds = Worker(
        torch.optim.SGD([x], lr=0.1),
        DecentConfig(algorithm="cpd", period="auto"),
        LoopbackTransport(across[place], host),
        Monitor(),
        intra_node=LoopbackTransport(inside[host], place),
    )
    periods = []
    for _ in range(5):
        rounds.before_step()
        rounds.after_step()
        periods.append(rounds.group["period"])
    return periods


def test_all_ranks_of_all_hosts_have_one_period() -> None:
    inside, across = ([LoopbackWorld(2, timeout=10) for _ in range(2)] for _ in range(2))
    period = mock.Mock(side_effect=lambda step, codec, way: 2 + int(1e9 * codec) % 7)
    with mock.patch.object(AutoPeriod, "period", period):
        results = run_ranks(on_two_hosts, 4, "loopback", (inside, across), timeout=20)
    period.assert_called()
    assert all(periods == results[0] for periods in results) and results[0][-1] > 1
