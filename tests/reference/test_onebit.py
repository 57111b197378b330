"""Compare the 1-bit sync with its reference implementation in matrix form after every step."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest
import torch
from torch import Tensor

from decent_opt import CPDSGDM, Decentralized
from decent_opt.algorithms.onebit.second_moment import SecondMomentEstimator
from decent_opt.compression import PHILOX, Key, Layout, make_compressor
from decent_opt.config.presets import WAITING_ROUNDS
from decent_opt.testing import RankPool, run_ranks
from decent_opt.topology import make_topology
from tests.reference.compressed_runs import Diagonal, worst
from tests.reference.onebit import GlobalModelSimulator
from tests.reference.onebit_moment import LONG_RAMP, SHORT_RAMP, SLOW_RAMP
from tests.reference.rules import SGDM, AdamW

SIZE = 500  # of each of n tensors, so that each is a bucket and has an owner


def problem(n: int) -> Diagonal:
    generator = torch.Generator().manual_seed(1)
    curvature = 0.1 + 0.9 * torch.rand(n, n * SIZE, generator=generator, dtype=torch.float64)
    return Diagonal(curvature, torch.randn(n, n * SIZE, generator=generator, dtype=torch.float64), sigma=0.5)


def train(rank: int, n: int, steps: int, dtype: torch.dtype, options: dict[str, Any]) -> Tensor:
    """All parameters after each step, (steps, d)."""
    task = problem(n)
    parameters = [torch.nn.Parameter(torch.ones(SIZE, dtype=dtype)) for _ in range(n)]
    if "averaged_moment" in options:
        optimizer = Decentralized(
            torch.optim.AdamW(parameters, lr=0.01), algorithm="cpd-paper", topology="common", **options
        )
    else:
        optimizer = CPDSGDM(parameters, lr=0.05, momentum=0.9, topology="common", **options)
    rows = []
    for step in range(1, steps + 1):
        x = torch.cat([p.detach() for p in parameters])
        for p, g in zip(parameters, task.gradient(rank, x, step).split(SIZE), strict=True):
            p.grad = g.clone()
        optimizer.step()
        rows.append(torch.cat([p.detach() for p in parameters]))
    optimizer.close()
    return torch.stack(rows)


def operator(spec: str, n: int) -> Callable[[int, Tensor, int], Tensor]:
    """Q on each tensor by itself."""
    compressor, layout = make_compressor(spec), Layout.of((SIZE,))

    def q(worker: int, x: Tensor, round: int) -> Tensor:
        decoded = torch.zeros_like(x)
        for place, (piece, out) in enumerate(zip(x.split(SIZE), decoded.split(SIZE), strict=True)):
            key = Key(0, round, worker, place << 40, PHILOX)
            message = torch.empty(compressor.nbytes(layout, x.dtype), dtype=torch.uint8)
            compressor.encode(piece, layout, message, key)
            compressor.decode_add_(out, layout, message, compressor.damping(layout), key)
        return decoded

    return q


@pytest.mark.parametrize(
    ("n", "spec", "options"),
    [
        pytest.param(4, "sign:chunk=64", {"period": 1}, marks=pytest.mark.long),
        pytest.param(4, "int8", {"period": 3, "warmup_steps": 5}, marks=pytest.mark.long),
        (4, "topk:share=0.1", {"period": [(0, 2), (8, 3)], "global_every": 4}),
        pytest.param(4, "sign", {"period": 2, "outer_momentum": 0.4}, marks=pytest.mark.long),
        (2, "sign:chunk=64", {"period": 1, "global_every": 7}),
        (2, "int8", {"period": 2}),
        pytest.param(4, "argmax", {"period": 1, "outer_rate": 1.75, "global_every": 15}, marks=pytest.mark.long),
        (2, "argmax", {"period": 2, "outer_rate": 3}),
        pytest.param(
            4,
            "sign:chunk=64",
            {"period": 2, "owner_momentum": 0.7, "outer_rate": 0.8, "global_every": 9},
            marks=pytest.mark.long,
        ),
        pytest.param(2, "sign:chunk=64", {"period": 1, "owner_momentum": 0.8}, marks=pytest.mark.long),
        pytest.param(
            4, "sign:chunk=64", {"period": 1, "momentum_pull": 0.55, "global_every": 15}, marks=pytest.mark.long
        ),
        (2, "sign:chunk=64", {"period": 1, "momentum_pull": 0.55, "warmup_steps": 3}),
        pytest.param(3, "int8", {"period": 2, "momentum_pull": 0.3}, marks=pytest.mark.long),
    ],
    ids=str,
)
def test_threads_match_reference(n: int, spec: str, options: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(GlobalModelSimulator, "waiting", 5)
    steps, asked = 24, {"compressor": spec, "waiting_rounds": 5, **options}
    found = run_ranks(train, n, "loopback", (n, steps, torch.float64, asked), timeout=60)
    rule, graph = SGDM(0.05, 0.9), make_topology("complete", n)
    start = torch.ones(n * SIZE, dtype=torch.float64)
    attributes = {name: options[name] for name in ("outer_rate", "owner_momentum", "momentum_pull") if name in options}
    others = {name: value for name, value in options.items() if name not in attributes}
    simulator = GlobalModelSimulator(start, problem(n).gradient, rule, graph, operator(spec, n), gamma=1.0, **others)
    vars(simulator).update(attributes)
    rows = []
    for _ in range(steps):
        simulator.step()
        rows.append(simulator.X)
    assert worst(found, torch.stack(rows, 1)) < 1e-10  # rounding in another order


@pytest.mark.parametrize(
    ("n", "options"),
    [
        pytest.param(4, {"period": 1}, marks=pytest.mark.long),
        (2, {"period": 2, "global_every": 20}),
        pytest.param(4, {"period": 1, "warmup_steps": 5}, marks=pytest.mark.long),
    ],
    ids=str,
)
def test_first_moments_match_reference(n: int, options: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("before_step", "receive"):  # the simulator's second moments are Adam's own
        monkeypatch.setattr(SecondMomentEstimator, name, lambda *_: None)
    steps, spec = (WAITING_ROUNDS + 10) * options["period"], "sign:chunk=64"
    asked = {"compressor": spec, "averaged_moment": True, "momentum_pull": 0.4, **options}
    found = run_ranks(train, n, "loopback", (n, steps, torch.float64, asked), timeout=60)
    start, graph = torch.ones(n * SIZE, dtype=torch.float64), make_topology("complete", n)
    simulator = GlobalModelSimulator(
        start, problem(n).gradient, AdamW(0.01), graph, operator(spec, n), gamma=1.0, **options
    )
    simulator.momentum_pull, rows = 0.4, []
    for _ in range(steps):
        simulator.step()
        rows.append(simulator.X)
    assert worst(found, torch.stack(rows, 1)) < 1e-10  # rounding in another order


@pytest.mark.parametrize(
    ("n", "spec"),
    [
        pytest.param(4, "sign:chunk=64", marks=pytest.mark.long),
        (5, "sign:chunk=64"),
        pytest.param(5, "int8", marks=pytest.mark.long),
    ],
)
def test_blocking_rounds_with_many_workers_match_reference(n: int, spec: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("before_step", "receive"):
        monkeypatch.setattr(SecondMomentEstimator, name, lambda *_: None)
    asked = {"compressor": spec, "averaged_moment": True, "momentum_pull": 0.4, "period": 1, "waiting_rounds": 5}
    found = run_ranks(train, n, "loopback", (n, 8, torch.float64, asked), timeout=60)
    start, graph = torch.ones(n * SIZE, dtype=torch.float64), make_topology("complete", n)
    simulator = GlobalModelSimulator(
        start, problem(n).gradient, AdamW(0.01), graph, operator(spec, n), gamma=1.0, period=1
    )
    simulator.momentum_pull, simulator.waiting, simulator.signs, rows = 0.4, 5, spec != "int8", []
    for _ in range(8):
        simulator.step()
        rows.append(simulator.X)
    assert worst(found, torch.stack(rows, 1)) < 1e-10


@pytest.mark.long
@pytest.mark.parametrize("spec", ["sign:chunk=64", "int8"])
def test_processes_equal_threads(ranks: RankPool, spec: str) -> None:
    arguments = (3, WAITING_ROUNDS + 10, torch.float32, {"compressor": spec, "period": 1})
    virtual = run_ranks(train, 3, "loopback", arguments, timeout=60)
    assert all(torch.equal(a, b) for a, b in zip(ranks.run(train, 3, arguments), virtual, strict=True))


# -- 1-bit sync, the default with AdamW: public API only, nothing patched --------------------------------------------

BUCKET = 300  # elements in each of n tensors: one bucket per reducer, with one full and one partial chunk of signs

SCHEDULES: dict[str, Callable[[int], float]] = {
    "constant": lambda step: 0.01,
    "warm-up": lambda step: 0.01 * min(1, step / 10),
    "warm-up from 0": lambda step: 0.01 * min(1, (step - 1) / 10),
    "late rise": lambda step: 0.01 if step < 6 else 0.02,
    # After the drop, pending corrections are many steps long, so the momentum correction reaches its bound.
    "drop": lambda step: 0.01 if step < 50 else 0.0005,
}


@dataclass(frozen=True)
class Scenario:
    """A training run with AdamW on noisy quadratics.

    Attributes:
        signal: the size of the part of the gradient that all workers share; the noise has size 1.
        ramp: the ramp of the second-moment estimate that this run is meant to exercise.
        saves: whether `state_dict()` is called after every step. That is the public way to read the global model, but
            it also waits for the overlapped round, so other runs go without it.
    """

    workers: int
    schedule: str
    ramp: int
    signal: float = 1.0
    betas: tuple[float, float] = (0.9, 0.999)
    steps: int = 68
    saves: bool = False

    def __str__(self) -> str:
        return f"{self.workers} workers, {self.schedule}, signal {self.signal}" + ", saves" * self.saves

    def start(self) -> Tensor:
        return torch.randn(self.workers * BUCKET, generator=torch.Generator().manual_seed(0), dtype=torch.float64)

    def gradient(self, worker: int, x: Tensor, step: int) -> Tensor:
        generator = torch.Generator().manual_seed(1000 * step + worker)
        gradient = self.signal * x + torch.randn(len(x), generator=generator, dtype=torch.float64)
        gradient[::50] *= 1e-6  # these second moments are below the range of the 8-bit code
        return gradient


def train_with_defaults(rank: int, scenario: Scenario) -> dict[str, Tensor]:
    """Return one worker's state after every step, each entry of shape (steps, d)."""
    parameters = [torch.nn.Parameter(piece.clone()) for piece in scenario.start().split(BUCKET)]
    optimizer = Decentralized(torch.optim.AdamW(parameters, betas=scenario.betas), algorithm="onebit")
    history = []
    for step in range(1, scenario.steps + 1):
        gradient = scenario.gradient(rank, torch.cat(parameters).detach(), step)
        for parameter, piece in zip(parameters, gradient.split(BUCKET), strict=True):
            parameter.grad = piece.clone()
        optimizer.param_groups[0]["lr"] = SCHEDULES[scenario.schedule](step)
        optimizer.step()

        state = {
            "parameters": torch.cat(parameters).detach(),
            "first moments": torch.cat([optimizer.state[p]["exp_avg"] for p in parameters]),
            "second moments": torch.cat([optimizer.state[p]["exp_avg_sq"] for p in parameters]),
        }
        if scenario.saves:
            saved = optimizer.state_dict()["state"]
            state["global model"] = torch.cat([saved[i]["decent_public_copy"] for i in range(len(parameters))])
        history.append(state)
    optimizer.close()
    return {name: torch.stack([state[name] for state in history]) for name in history[0]}


@pytest.mark.parametrize(
    "scenario",
    [
        pytest.param(Scenario(2, "constant", SLOW_RAMP, steps=260), marks=pytest.mark.long),
        Scenario(2, "warm-up from 0", SLOW_RAMP, saves=True),
        Scenario(3, "warm-up from 0", SHORT_RAMP, steps=10),
        Scenario(2, "constant", SHORT_RAMP, signal=0.2, steps=10),  # just on the noise side of the first-gradient test
        Scenario(3, "late rise", SHORT_RAMP, betas=(0.6, 0.95), steps=16),  # a small beta1 caps the weight of m^2
        pytest.param(Scenario(4, "drop", LONG_RAMP), marks=pytest.mark.long),
        pytest.param(Scenario(4, "constant", SHORT_RAMP, signal=0.0, steps=10, saves=True), marks=pytest.mark.long),
        pytest.param(
            Scenario(5, "warm-up", SHORT_RAMP, saves=True), marks=pytest.mark.long
        ),  # more than 4 workers: a lower gain, and the reducer leads
        # The partial syncs of second moments wrap around in round 128.
        pytest.param(Scenario(3, "constant", LONG_RAMP, steps=132), marks=pytest.mark.long),
        # More than 8 workers block for n^2 rounds.
        pytest.param(Scenario(9, "drop", LONG_RAMP, steps=84), marks=pytest.mark.long),
    ],
    ids=str,
)
def test_default_with_adamw_equals_the_reference(scenario: Scenario) -> None:
    n = scenario.workers
    # The ranks are threads that share one core, so the time grows with their number.
    workers = run_ranks(train_with_defaults, n, "loopback", (scenario,), timeout=max(120, 30 * n))
    found = {name: torch.stack([worker[name] for worker in workers], dim=1) for name in workers[0]}

    adamw = AdamW(lr=0.0, betas=scenario.betas)
    simulator = GlobalModelSimulator.one_bit_sync(
        scenario.start(), scenario.gradient, adamw, workers=n, bucket_sizes=[BUCKET] * n
    )
    for step in range(1, scenario.steps + 1):
        simulator.rule.lr = SCHEDULES[scenario.schedule](step)
        simulator.step()

        # One flipped sign moves a parameter by about the learning rate, and one flipped 8-bit code changes a second
        # moment by 9 %; the runs would then diverge. So both run in float64, where a flip is very unlikely, and the
        # reference rounds to float32 wherever the wire format does. What remains is float64 rounding in a different
        # order, about 1e-12 at most. Parameters are of size 1; moments are compared relative to each element's scale.
        M = simulator.rule.state["m"]
        V = simulator.rule.state["v"]
        errors = {
            "parameters": found["parameters"][step - 1] - simulator.X,
            "first moments": (found["first moments"][step - 1] - M) / simulator.rule.corrected_v().sqrt(),
            "second moments": (found["second moments"][step - 1] - V) / V,
        }
        if scenario.saves:
            errors["global model"] = found["global model"][step - 1] - simulator.copies
        for name, error in errors.items():
            assert float(error.abs().max()) < 1e-10, f"{name} after step {step}"

    assert simulator.rule.ramp == scenario.ramp
