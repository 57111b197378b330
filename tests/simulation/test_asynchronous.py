"""Asynchronous ISGD: against the recursion with all past x, ISGD, and the speed of workers that are all fast."""

from __future__ import annotations

from itertools import cycle, islice

import pytest
import torch
from torch import Tensor

from decent_opt.simulation import (
    ISGD,
    AsynchronousISGD,
    LeastSquares,
    arrivals,
    coordinate_mask,
    everything,
    least_squares,
    one_sample,
    steps_until,
)
from decent_opt.sparsification import BlockSampler
from decent_opt.theory import asynchronous_noise_floor, asynchronous_rate, asynchronous_step, late_weight
from tests.reference.blocks import mask_of

N, D = 8, 16
AGREE = least_squares(N, 40, D, seed=1)  # all gradients vanish at one point
START = torch.zeros(D, dtype=torch.float64)
CLOSE = {"rtol": 0.0, "atol": 1e-12}  # rounding of float64


def test_arrivals_of_workers_that_differ_in_speed() -> None:
    assert list(islice(arrivals([1, 2, 5]), 11)) == [0, 0, 1, 0, 0, 1, 0, 2, 0, 1, 0]


def test_matches_full_history_recursion() -> None:
    """x_{t+1} = x_t - w lr/n (grad f_i(x_s))_U, where worker i's last message was number s."""
    order, lr = list(islice(arrivals([1, 1.7, 2.3, 9]), 80)), 0.1
    problem, mask = least_squares(4, 6, D, seed=2), mask_of(BlockSampler.over(D, 0.25, block=1, seed=3), D)
    past: list[Tensor] = [START]
    for t, i in enumerate(order):
        s = max((u + 1 for u in range(t) if order[u] == i), default=0)
        w = min(1.0, (1 + 0.25 * 3) / (1 + 0.25 * (t - s)))
        gradient = problem.gradient(i, past[s])
        past.append(past[t] - w * lr / 4 * mask(i, s) * gradient)
    simulator = AsynchronousISGD(START, problem.gradients, 4, mask, tau=0.25, lr=lr, order=order)
    for t in range(80):
        simulator.step()
        torch.testing.assert_close(simulator.x, past[t + 1], **CLOSE)
    assert simulator.sent == 80 * 4 / 4
    assert (simulator.x - START).norm() > 0.1


def test_one_worker_alone_is_isgd() -> None:
    problem = least_squares(1, 20, D, noise=1.0, seed=4)
    oracle, mask = one_sample(problem, seed=5), coordinate_mask(1, D, 4)
    waiting = ISGD(START, oracle, 1, mask, lr=0.02)
    alone = AsynchronousISGD(START, oracle, 1, mask, tau=0.25, lr=0.02, order=cycle([0]))
    for _ in range(100):
        waiting.step()
        alone.step()
        torch.testing.assert_close(alone.x, waiting.x, **CLOSE)


def seconds_until(seconds: list[float], problem: LeastSquares = AGREE, below: float = 1e-8) -> float:
    """Time until ||x - x*||^2 has fallen so far, with tau = 1/n and the step of the theory."""
    lr = asynchronous_step(problem.L, N, 1 / N)
    mask = coordinate_mask(N, D, D // N)
    simulator = AsynchronousISGD(START, problem.gradients, N, mask, tau=1 / N, lr=lr, order=arrivals(seconds))
    steps = steps_until(simulator, problem.optimum, below=below, limit=60_000)
    assert steps is not None
    return steps / sum(1 / s for s in seconds)


def test_a_worker_ten_times_slower_costs_the_others_nothing() -> None:
    """Seven workers of eight do the work, and that is all: 8/7 of the time, where waiting would take 10 times it."""
    fast, one_slow = seconds_until([1.0] * N), seconds_until([1.0] * (N - 1) + [10.0])
    assert one_slow <= 1.1 * 8 / 7 * fast


def test_meets_proven_rate() -> None:
    lr = asynchronous_step(AGREE.L, N, 0.25)
    mu = min(float(torch.linalg.eigvalsh(a.T @ a / len(a)).min()) for a in AGREE.features)  # of the worst f_i
    rate = asynchronous_rate(mu, N, 0.25, lr)
    order = arrivals([1.0] * (N - 1) + [4.0])
    simulator = AsynchronousISGD(START, AGREE.gradients, N, coordinate_mask(N, D, 4), tau=0.25, lr=lr, order=order)
    steps = steps_until(simulator, AGREE.optimum, below=1e-6, limit=20_000)
    assert steps is not None
    assert rate**steps > 1e-6  # as fast, or faster


@pytest.mark.parametrize("slow", [pytest.param(1.0, marks=pytest.mark.long), 10.0])
def test_the_noise_stays_below_its_floor(slow: float) -> None:
    problem = least_squares(N, 50, D, noise=1.0, seed=6)
    variance = float(problem.sample_gradients(problem.optimum, torch.arange(50 * N)).square().sum(dim=1).mean())
    lr = asynchronous_step(problem.sample_L, N, 0.25)
    simulator = AsynchronousISGD(
        problem.optimum, one_sample(problem, shared=True), N, coordinate_mask(N, D, 4),
        tau=0.25, lr=lr, order=arrivals([1.0] * (N - 1) + [slow]),
    )  # fmt: skip
    errors = []
    for _ in range(2500):
        simulator.step()
        errors.append(float((simulator.x - problem.optimum).square().sum()))
    floor = asynchronous_noise_floor(lr, problem.mu, variance, N)
    assert floor / 100 < sum(errors[500:]) / 2000 <= floor  # mu for every direction, and constants of 16 for 2


def test_where_data_differ_workers_count_by_their_speed() -> None:
    """x ends where sum_i (messages of i) w_i grad f_i(x) = 0, which is not the optimum of the mean."""
    problem, seconds = least_squares(N, 200, 4, heterogeneity=1.0, seed=7), [1.0] * (N - 1) + [5.0]
    lr = 0.1 * asynchronous_step(problem.L, N, 1.0)
    simulator = AsynchronousISGD(
        problem.optimum, problem.gradients, N, everything(4), tau=1.0, lr=lr, order=arrivals(seconds)
    )
    for _ in range(4000):
        simulator.step()
    delay = round(5.0 * (N - 1))
    shares = torch.tensor([1.0] * (N - 1) + [late_weight(N, 1.0, delay) / 5], dtype=torch.float64)
    gram = torch.einsum("i,ijk,ijl->kl", shares, problem.features, problem.features)
    weighted = torch.linalg.solve(gram, torch.einsum("i,ijk,ij->k", shares, problem.features, problem.targets))
    # 10 %: it goes round the point, by a step and a delay
    assert (simulator.x - weighted).norm() < 0.1 * (weighted - problem.optimum).norm()
