"""Real ranks, virtual ranks and the reference agree after every step, for every topology and size."""

from __future__ import annotations

import itertools
from typing import Any

import numpy as np
import pytest
import torch

from decent_opt.testing import RankPool, run_ranks
from tests.helpers.combinations import quick
from tests.reference import gpt2
from tests.reference.gossip_runs import FEW_STEPS, LR, OPTIONS, STEPS, TOLERANCE, simulator, train, worst_error

SIZES = (1, 2, 3, 4, 5, 8)
NAMES = ("ring", "complete", "star", "hypercube", "exponential", "one-peer-exponential", "matrix")


def topology_of(name: str, n: int) -> Any:
    if name != "matrix":
        return name
    # Doubly stochastic and not symmetric: a lazy cycle, a little of everything and a swap.
    eye = np.eye(n)
    return 0.5 * eye + 0.3 * np.roll(eye, 1, axis=0) + 0.2 * np.full((n, n), 1 / n)


def cases() -> list[tuple[int, str]]:
    return [(n, name) for n in SIZES for name in NAMES if not (name == "hypercube" and n & (n - 1))]


# Every size but the largest, and every topology.
QUICK = [(1, "ring"), (2, "star"), (3, "matrix"), (3, "complete"), (4, "hypercube"), (4, "one-peer-exponential")]
QUICK += [(5, "ring")]


def check(ranks: RankPool, rule: str, n: int, topology: Any, options: dict[str, Any], steps: int = STEPS) -> None:
    reference = simulator(rule, n, topology, options, steps)
    arguments = (rule, topology, options, steps)
    for backend in ("gloo", "loopback"):
        run = ranks.run(train, n, arguments) if backend == "gloo" else run_ranks(train, n, backend, arguments)
        assert worst_error(np.stack(run, axis=1), reference) <= TOLERANCE[rule], backend


@pytest.mark.parametrize("rule", quick(["sgdm"], ["sgdm", "adamw"]))
@pytest.mark.parametrize(("n", "name"), quick([(1, "ring")], cases()))
def test_every_topology_and_size(ranks: RankPool, rule: str, n: int, name: str) -> None:
    check(ranks, rule, n, topology_of(name, n), {}, FEW_STEPS)


# The two have every option between them.
COMBINED = [("sgdm", "overlap and more"), ("adamw", "everything")]


@pytest.mark.long
@pytest.mark.parametrize(("rule", "name"), quick(COMBINED, itertools.product(["sgdm", "adamw"], OPTIONS)))
def test_every_option(ranks: RankPool, rule: str, name: str) -> None:
    check(ranks, rule, 4, "one-peer-exponential", OPTIONS[name])


RULES = ["trend", "frozen", "refreshed"]


@pytest.mark.parametrize(("rule", "n"), quick([("trend", 2)], itertools.product(RULES, [2, 4])))
def test_shared_second_moments(ranks: RankPool, rule: str, n: int) -> None:
    # After a shorter warm-up a frozen moment takes steps so large that rounding grows by 1e6 in 40 of them.
    options: dict[str, Any] = {"warmup_steps": 12, "outer_momentum": 0.5, "period": 3}
    if rule == "refreshed":
        options["refresh_every"] = 2
    check(ranks, rule, n, "ring", options)


@pytest.mark.long
@pytest.mark.parametrize("name", quick(["matrix"], ["ring", "exponential", "matrix"]))
def test_the_average_follows_sgdm_on_the_mean_gradient(name: str) -> None:
    """xbar_{t+1} = xbar_t - lr mbar_t with mbar from the gradients at each worker's own parameters, for any W."""
    n = 5
    paths = run_ranks(train, n, "loopback", ("sgdm", topology_of(name, n), {}))
    model = gpt2.build(torch.float32)
    rates, decays = gpt2.coordinates(model, LR["sgdm"], torch.float32)
    oracle = gpt2.gradient_oracle(torch.float32)
    mean, momentum = gpt2.flatten(model).double(), torch.zeros(len(rates), dtype=torch.float64)
    workers = [gpt2.flatten(model)] * n
    for t in range(STEPS):
        gradients = torch.stack([oracle(k, x, t + 1) + decays * x for k, x in enumerate(workers)]).double()
        momentum = 0.9 * momentum + gradients.mean(dim=0)
        mean = mean - rates * momentum
        workers = [torch.from_numpy(path[t]) for path in paths]
        average = torch.stack(workers).double().mean(dim=0)
        assert float((average - mean).norm() / mean.norm()) <= 1e-6
