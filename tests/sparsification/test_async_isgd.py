"""Asynchronous ISGD on ranks: equal to the reference for an order of arrivals, and nobody waits for a slow worker."""

from __future__ import annotations

import os
from itertools import islice
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from decent_opt import AsynchronousISGD, ConfigError
from decent_opt import simulation as simulators
from decent_opt.communication import connect
from decent_opt.communication.loopback import Turns
from decent_opt.sparsification import BlockSampler
from decent_opt.testing import RankFailed, RankPool, run_ranks
from tests.reference.blocks import mask_of

D, N, LR, SEED = 12, 4, 0.1, 3
PROBLEM = simulators.noisy_quadratics(N, D, sigma=0.3, seed=5)
ORDER = list(islice(simulators.arrivals([1.0, 1.3, 1.6, 10.0]), 60))


def parameter(value: float = 0.0, dtype: torch.dtype = torch.float64) -> nn.Parameter:
    return nn.Parameter(torch.full((D,), value, dtype=dtype))


def in_order(rank: int, options: dict[str, Any]) -> tuple[dict[int, Tensor], Tensor, int]:
    """Take steps in the given order, by a token that goes round: x after each own one, and at the end."""
    x, tokens, token = parameter(), connect(), torch.zeros(1, dtype=torch.uint8)
    optimizer = AsynchronousISGD([x], LR, block=1, seed=SEED, **options)
    path = {}
    for t, who in enumerate(ORDER):
        if who == rank:
            x.grad = PROBLEM.gradient(rank, x.detach(), optimizer.messages + 1)
            if t > 0 and ORDER[t - 1] != rank:
                tokens.post({}, {ORDER[t - 1]: token}, t).wait()
            optimizer.step()
            path[t] = x.detach().clone()
            if t + 1 < len(ORDER) and ORDER[t + 1] != rank:
                tokens.post({ORDER[t + 1]: token}, {}, t).wait()
    optimizer.consensus_()
    return path, x.detach(), optimizer.messages


def gradients(x: Tensor, step: int) -> Tensor:
    return torch.stack([PROBLEM.gradient(worker, x, step) for worker in range(N)])


@pytest.mark.parametrize("backend", ["loopback", pytest.param("gloo", marks=pytest.mark.long)])
@pytest.mark.parametrize("tau", [0.25, 1.0])
def test_matches_reference_for_given_arrival_order(ranks: RankPool, backend: str, tau: float) -> None:
    sampler = BlockSampler.over(D, tau, block=1, seed=SEED)
    mask, lr = mask_of(sampler, D), LR * sampler.scale
    simulator = simulators.AsynchronousISGD(parameter().data, gradients, N, mask, tau=tau, lr=lr, order=ORDER)
    args = ({"tau": tau},)
    results = ranks.run(in_order, N, args) if backend == "gloo" else run_ranks(in_order, N, "loopback", args)
    found = {t: x for path, _, _ in results for t, x in path.items()}
    for t in range(len(ORDER)):
        simulator.step()
        torch.testing.assert_close(found[t], simulator.x, rtol=0, atol=1e-13)  # sums in another order
    assert all(torch.equal(x, found[len(ORDER) - 1]) and messages == len(ORDER) for _, x, messages in results)
    assert simulator.x.norm() > 0.1


def stand_still(rank: int) -> int:
    """The last worker takes its second step when all others have taken all of theirs."""
    x, line, byte = parameter(1.0), connect(), torch.zeros(1, dtype=torch.uint8)
    optimizer = AsynchronousISGD([x], 0.1)
    for step in range(50):
        x.grad = x.detach().clone()
        if rank == N - 1 and step == 1:
            line.post({}, {other: byte.clone() for other in range(N - 1)}, 0).wait()
        optimizer.step()
    if rank < N - 1:
        line.post({N - 1: byte}, {}, 0).wait()
    optimizer.consensus_()
    return optimizer.messages


@pytest.mark.parametrize("backend", ["loopback", "gloo"])
def test_stalled_worker_blocks_nobody(ranks: RankPool, backend: str) -> None:
    messages = ranks.run(stand_still, N) if backend == "gloo" else run_ranks(stand_still, N, "loopback")
    assert messages == [50 * N] * N


def step_until_all_have_stepped(rank: int, steps: list[int], target: int) -> None:
    """Take steps until every virtual rank has taken `target` of them, or until rank 0 has clearly starved one."""
    x = parameter(1.0)
    optimizer = AsynchronousISGD([x], 0.1)
    while min(steps) < target and steps[0] < 1000 * target:
        x.grad = x.detach().clone()
        optimizer.step()
        steps[rank] += 1
    optimizer.consensus_()


def test_rank_0_does_not_starve_other_virtual_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Virtual ranks compute one at a time, and rank 0 never waits for a message, so it must yield its turn.

    The ranks' shares of the steps depend on the operating system's scheduler, so only their progress is checked.
    """
    monkeypatch.setattr(Turns, "PATIENCE", 60.0)  # Otherwise, a starved rank would proceed without its turn.
    steps = [0] * N
    run_ranks(step_until_all_have_stepped, N, "loopback", (steps, 20))
    assert min(steps) >= 20


def alone(rank: int, estimator: Any) -> Tensor:
    """One worker that sends half: what it has sent and what it keeps, together."""
    x = parameter()
    optimizer = AsynchronousISGD([x], 0.1, tau=0.5, block=1, estimator=estimator)
    for _ in range(9):
        x.grad = torch.ones_like(x)
        optimizer.step()
    kept = optimizer.state[x].get("residual", torch.zeros(D))
    assert "residual" not in optimizer.state[x] or 0 < kept.count_nonzero() < D
    return x.detach() - kept


def test_error_feedback_loses_nothing() -> None:
    torch.testing.assert_close(alone(0, "error_feedback"), parameter(-0.9).data)
    assert alone(0, "unbiased").unique().numel() > 1


def resumed(rank: int) -> tuple[int, float, float]:
    """Stop, save, load into new ones; rank 0's parameters count."""
    x = parameter()
    optimizer = AsynchronousISGD([x], 0.1, tau=1.0)
    x.grad = torch.ones_like(x)
    optimizer.step()
    optimizer.consensus_()
    again = parameter()
    other = AsynchronousISGD([again], 0.2, tau=1.0)
    other.load_state_dict(optimizer.state_dict())
    with torch.no_grad():
        again.copy_(x)
    again.grad = torch.ones_like(x)
    other.step()
    other.consensus_()
    return other.messages, x[0].item(), again[0].item()


def test_resume() -> None:
    for messages, before, after in run_ranks(resumed, 2, "loopback"):
        assert messages == 4
        assert (before, after) == pytest.approx((-0.1, -0.2))


def test_one_worker_is_sgd_with_closures_schedules_and_16_bits() -> None:
    ours, theirs = parameter(1.0), parameter(1.0)
    optimizer, sgd = AsynchronousISGD([ours], 0.1), torch.optim.SGD([theirs], 0.1)
    schedules = [torch.optim.lr_scheduler.ExponentialLR(one, 0.9) for one in (optimizer, sgd)]
    for _ in range(5):
        for x, one in ((ours, optimizer), (theirs, sgd)):

            def closure(x: Tensor = x, one: torch.optim.Optimizer = one) -> Tensor:
                one.zero_grad()
                loss = x.square().sum()
                loss.backward()
                return loss

            assert one.step(closure).requires_grad
        for schedule in schedules:
            schedule.step()
    torch.testing.assert_close(ours, theirs)
    short = parameter(1.0, torch.bfloat16)
    optimizer = AsynchronousISGD([short], 1e-3)
    for _ in range(100):
        short.grad = torch.ones_like(short)
        optimizer.step()
    assert short[0].item() == pytest.approx(0.9, abs=0.004)  # each step alone would be lost to rounding


def test_nonfinite_value_is_not_sent(caplog: pytest.LogCaptureFixture) -> None:
    x = parameter(1.0)
    optimizer = AsynchronousISGD([x], 0.1)
    x.grad = torch.full_like(x, torch.nan)
    optimizer.step()
    assert bool((x == 1).all()) and "rank 0: the gradient is not finite" in caplog.text


def test_parameters_that_something_else_changes() -> None:
    x = parameter(1.0)
    optimizer = AsynchronousISGD([x], 0.1)
    x.grad = torch.ones_like(x)
    with torch.no_grad():
        x.mul_(2)  # before the first step: loaded, say
    optimizer.step()
    with torch.no_grad():
        x.add_(1).sub_(1)  # and back
    optimizer.step()
    with torch.no_grad():
        x.clamp_(max=1)
    with pytest.raises(ConfigError, match="Parameter 0 was modified since the last step, but each step overwrites"):
        optimizer.step()


def make(rank: int, on_rank_1: dict[str, Any]) -> None:
    options = {"params": [parameter()], **(on_rank_1 if rank == 1 else {})}
    AsynchronousISGD(options.pop("params"), **options)


@pytest.mark.parametrize(
    ("options", "sentence"),
    [
        ({"lr": -1}, "lr must be a finite non-negative number, got -1"),
        ({"tau": 0}, "tau must be a number in (0, 1], got 0"),
        ({"estimator": "control_variate"}, "estimator must be one of unbiased, error_feedback, got 'control_variate'"),
        ({"block": (3, 9)}, "block must be a positive integer, got (3, 9)"),
        ({"timeout": 0}, "timeout must be a positive number of seconds, got 0"),
        ({"params": []}, "optimizer got an empty parameter list"),
        ({"params": [torch.zeros(3, dtype=torch.complex64)]}, "params must have floating-point dtypes, got"),
    ],
)
def test_errors_reach_all_ranks(options: dict[str, Any], sentence: str) -> None:
    with pytest.raises(RankFailed) as error:
        run_ranks(make, 2, "loopback", (options,), timeout=20)
    assert sentence in error.value.reports[1] and "rank 1 rejected its configuration" in error.value.reports[0]


@pytest.mark.parametrize(
    ("options", "field"), [({"tau": 0.1}, "tau"), ({"seed": 1}, "seed"), ({"params": [torch.zeros(3)]}, "parameter 0")]
)
def test_ranks_agree(options: dict[str, Any], field: str) -> None:
    with pytest.raises(RankFailed) as error:
        run_ranks(make, 2, "loopback", (options,), timeout=20)
    assert all(f"{field} must be the same on all ranks" in report for report in error.value.reports.values())


def test_adding_parameters_raises() -> None:
    with pytest.raises(ConfigError, match="Parameter groups cannot be added after construction"):
        AsynchronousISGD([parameter()]).add_param_group({"params": [parameter()]})


def lose(rank: int) -> None:
    x = parameter()
    optimizer = AsynchronousISGD([x], 0.1)
    while True:
        x.grad = torch.ones_like(x)
        optimizer.step()
        if rank == 2 and optimizer.messages > 20:
            os._exit(7)


def test_lost_worker_is_reported_on_all_ranks() -> None:
    with RankPool(timeout=60, patience=10) as pool, pytest.raises(RankFailed) as error:
        pool.run(lose, 4)
    for rank in (0, 1, 3):
        assert f"PeerLost: rank {rank}: rank 0 has lost rank 2" in error.value.reports[rank]
