"""Partial rounds match the reference implementation, which has no buckets."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor

from decent_opt import CPDSGDM, PDSGDM
from decent_opt.simulation.quadratic import noisy_quadratics
from decent_opt.testing import run_ranks
from decent_opt.topology import make_topology
from tests.helpers.combinations import each_once, quick
from tests.reference.compressed import CompressedSimulator
from tests.reference.matrix import PeriodicSimulator
from tests.reference.rules import SGDM

WORKERS, DIMENSION, STEPS = 4, 30, 40
TASK = noisy_quadratics(WORKERS, DIMENSION, sigma=0.3)
CUT = 11  # the parameters are two tensors, so a part may hold pieces of both


def train(rank: int, kind: type[PDSGDM], options: dict[str, Any], stop_after: int = 0) -> Tensor:
    """Return all parameters after each step. After step `stop_after`, a new optimizer resumes from the saved state."""
    x = torch.ones(DIMENSION, dtype=torch.float64)
    parameters = [torch.nn.Parameter(piece.clone()) for piece in (x[:CUT], x[CUT:])]
    optimizer = kind(parameters, lr=0.05, momentum=0.9, **options)
    rows = []
    for step in range(1, STEPS + 1):
        now = torch.cat([p.detach() for p in parameters])
        gradient = TASK.gradient(rank, now, step)
        parameters[0].grad, parameters[1].grad = gradient[:CUT].clone(), gradient[CUT:].clone()
        optimizer.step()
        if step == stop_after:
            state = optimizer.state_dict()
            values = [p.detach().clone() for p in parameters]
            parameters = [torch.nn.Parameter(torch.zeros_like(value)) for value in values]
            optimizer = kind(parameters, lr=0.05, momentum=0.9, **options)
            optimizer.load_state_dict(state)
            for parameter, value in zip(parameters, values, strict=True):
                parameter.data.copy_(value)
        rows.append(torch.cat([p.detach() for p in parameters]))
    return torch.stack(rows)


def follow(simulator: PeriodicSimulator) -> Tensor:
    rows = []
    for _ in range(STEPS):
        simulator.step()
        rows.append(simulator.X)
    return torch.stack(rows, 1)


def worst(found: list[Tensor], expected: Tensor) -> float:
    return float((torch.stack(found) - expected).abs().max())


START = torch.ones(DIMENSION, dtype=torch.float64)
PLAIN: list[dict[str, Any]] = [
    {"parts": 3, "period": 3},
    {"parts": 4, "period": 8, "overlap_steps": 2},
    {"parts": 2, "period": [(0, 2), (10, 6)], "overlap_steps": 1, "outer_momentum": 0.4, "global_every": 3},
    {"parts": 3, "period": 6, "warmup_steps": 5, "outer_momentum": 0.3},
]


@pytest.mark.parametrize("options", PLAIN, ids=str)
@pytest.mark.parametrize("topology", [pytest.param("ring", marks=pytest.mark.long), "one-peer-exponential"])
def test_parameter_gossip_matches_reference(topology: str, options: dict[str, Any]) -> None:
    simulator = PeriodicSimulator(START, TASK.gradient, SGDM(0.05, 0.9), make_topology(topology, WORKERS), **options)
    if options.get("overlap_steps"):
        options = {**options, "gamma": 1.0}
    found = run_ranks(train, WORKERS, "loopback", (PDSGDM, {"topology": topology, **options}), timeout=60)
    assert worst(found, follow(simulator)) < 1e-12


def scaled_sign(worker: int, x: Tensor, round: int) -> Tensor:
    """Of the elements that are not 0: those of the part."""
    return torch.where(x != 0, x.sign() * x.abs().sum() / (x != 0).sum(), x)


@pytest.mark.parametrize(
    ("order", "more"),
    each_once(["paper", "fresh"], [{}, {"outer_momentum": 0.3, "global_every": 3, "warmup_steps": 4}]),
    ids=str,
)
def test_sign_gossip_matches_reference(order: Any, more: dict[str, Any]) -> None:
    options = {"parts": 3, "period": 3, "order": order, "gamma": 0.3, **more}
    ring = make_topology("ring", WORKERS)
    simulator = CompressedSimulator(START, TASK.gradient, SGDM(0.05, 0.9), ring, scaled_sign, **options)
    found = run_ranks(train, WORKERS, "loopback", (CPDSGDM, {"topology": "ring", **options}), timeout=60)
    assert worst(found, follow(simulator)) < 1e-10


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        (PDSGDM, {"parts": 4, "period": 8, "overlap_steps": 2, "outer_momentum": 0.3}),
        pytest.param(CPDSGDM, {"parts": 3, "period": 3}, marks=pytest.mark.long),
    ],
    ids=str,
)
@pytest.mark.parametrize("stop_after", quick([9], [8, 9, 10, 15]))
def test_resume_in_middle_of_pass(kind: type[PDSGDM], options: dict[str, Any], stop_after: int) -> None:
    straight = run_ranks(train, WORKERS, "loopback", (kind, options), timeout=60)
    resumed = run_ranks(train, WORKERS, "loopback", (kind, options, stop_after), timeout=60)
    assert all(torch.equal(a, b) for a, b in zip(straight, resumed, strict=True))
