"""ISAGA on virtual and real ranks: agreement with the references, convergence, traffic, resuming and validation."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor

from decent_opt import ISAGA, ConfigError
from decent_opt import simulation as simulators
from decent_opt.compression.base import Key
from decent_opt.simulation import control_variates
from decent_opt.sparsification import BlockSampler
from decent_opt.testing import RankFailed, RankPool, run_ranks
from decent_opt.theory import isaga_step
from tests.helpers.combinations import quick
from tests.reference.blocks import mask_of

D, ROWS, STEPS, SEED = 12, 5, 15, 4  # rows of a worker: tables are gone through several times
TOLERANCE = 1e-10  # float64; sums in another order


def problem_of(n: int, loss: str, ridge: float = 0.0) -> simulators.FiniteSum:
    problem = simulators.least_squares(n, ROWS, D, noise=1.0, heterogeneity=1.0, seed=3)
    if loss == "squared":
        return simulators.LeastSquares(problem.features, problem.targets, ridge)
    return simulators.Logistic(problem.features, problem.targets.sign(), ridge)


def data_of(problem: simulators.FiniteSum, rank: int, data: str) -> tuple[Tensor, Tensor]:
    if data == "shared":
        return problem.features.flatten(0, 1), problem.targets.flatten()
    return problem.features[rank], problem.targets[rank]


def solve(rank: int, n: int, loss: Any, ridge: float, data: Any, options: dict[str, Any]) -> tuple[Tensor, Tensor]:
    """x after every step, and the table at the end."""
    features, labels = data_of(problem_of(n, loss, ridge), rank, data)
    options = {"block": 1, "seed": SEED, **options}
    solver = ISAGA(features, labels, loss=loss, l2=ridge, data=data, **options)
    path = []
    for _ in range(STEPS):
        solver.step()
        path.append(solver.x.clone())
    return torch.stack(path), solver.table


def draw(count: int, step: int, rank: int) -> int:
    return int(torch.randint(count, (1,), generator=Key(SEED, step, rank, 1).generator()))


def sampler_of(tau: float) -> BlockSampler:
    return BlockSampler.over(D, tau, block=1, seed=SEED)


def reference(n: int, problem: simulators.FiniteSum, data: str, tau: float, lr: float) -> Tensor:
    """Run ISAGA with tables of full gradients, without the ridge term, and recompute their means in every step."""
    sampler, x, path = sampler_of(tau), torch.zeros(D, dtype=torch.float64), []
    mask = mask_of(sampler, D)
    rows, targets = problem.features.flatten(0, 1), problem.targets.flatten()
    table = torch.zeros_like(rows)
    for step in range(STEPS):
        total, new = torch.zeros_like(x), {}
        for i in range(n):
            j = draw(len(rows), step, i) if data == "shared" else i * ROWS + draw(ROWS, step, i)
            known = table if data == "shared" else table[i * ROWS : (i + 1) * ROWS]
            new[j] = problem.slope(rows[j] @ x, targets[j]) * rows[j]
            total += mask(i, step) * (new[j] - table[j] + known.mean(dim=0) + problem.ridge * x)
        for j, gradient in new.items():
            table[j] = gradient
        x = x - lr / n * total
        path.append(x)
    return torch.stack(path)


def default_lr(problem: simulators.FiniteSum, n: int, tau: float) -> float:
    sampler = sampler_of(tau)
    return isaga_step(problem.sample_L, n, sampler.kept / sampler.blocks.count)


@pytest.mark.parametrize(
    ("n", "loss"), [(1, "logistic"), (2, "squared"), pytest.param(8, "logistic", marks=pytest.mark.long)]
)
@pytest.mark.parametrize("data", ["distributed", "shared"])
def test_virtual_ranks_match_plain_reference(n: int, loss: str, data: str) -> None:
    problem = problem_of(n, loss, 0.1)
    expected = reference(n, problem, data, 1 / n, default_lr(problem, n, 1 / n))
    assert float(expected[-1].norm()) > 0.01
    tables = []
    for aggregation in ("gather", "server"):
        for path, table in run_ranks(solve, n, "loopback", (n, loss, 0.1, data, {"aggregation": aggregation})):
            assert float((path - expected).abs().max()) <= TOLERANCE
            tables.append(table)
    if data == "shared":
        assert all(torch.equal(table, tables[0]) for table in tables)


@pytest.mark.parametrize("loss", ["squared", "logistic"])
@pytest.mark.parametrize("data", ["distributed", "shared"])
def test_virtual_ranks_match_matrix_reference(loss: Any, data: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The simulator's shared table is refreshed where blocks are sent: the same with tau = 1."""

    def draws(workers: int, count: int, seed: int, step: int) -> Tensor:
        return torch.tensor([draw(count, step - 1, i) for i in range(workers)])

    monkeypatch.setattr(control_variates, "draw_samples", draws)
    n, tau = 4, 0.3 if data == "distributed" else 1.0
    problem, x0 = problem_of(n, loss), torch.zeros(D, dtype=torch.float64)
    kind: Any = simulators.ISAGA if data == "distributed" else simulators.SharedISAGA
    simulator = kind(x0, problem, mask_of(sampler_of(tau), D), lr=default_lr(problem, n, tau))
    expected = []
    for _ in range(STEPS):
        simulator.step()
        expected.append(simulator.x)
    for path, _ in run_ranks(solve, n, "loopback", (n, loss, 0.0, data, {"tau": tau})):
        assert float((path - torch.stack(expected)).abs().max()) <= TOLERANCE


@pytest.mark.parametrize("n", quick([4], [2, 4, 8]))
@pytest.mark.parametrize("data", [pytest.param("distributed", marks=pytest.mark.long), "shared"])
def test_real_ranks_and_both_routes_are_bit_identical(ranks: RankPool, n: int, data: str) -> None:
    found = []
    for aggregation in ("gather", "server"):
        args = (n, "logistic", 0.1, data, {"aggregation": aggregation, "masks": "permutation"})
        found += [path for path, _ in ranks.run(solve, n, args) + run_ranks(solve, n, "loopback", args)]
    assert all(torch.equal(path, found[0]) for path in found)


def _long(rank: int, data: Any, orthogonal: bool) -> float:
    problem = simulators.least_squares(2, 10, 4, noise=1.0, orthogonal=orthogonal, heterogeneity=0.0, seed=5)
    solver = ISAGA(*data_of(problem, rank, data), data=data, block=1)
    for _ in range(1500):
        solver.step()
    exact = solver.table @ solver.features / len(solver.table)
    assert float((solver.state_dict()["mean"] - exact).abs().max()) <= 1e-14  # 1500 changes have left no trace
    return float((solver.x - problem.optimum).norm() / problem.optimum.norm())


@pytest.mark.parametrize(
    ("data", "orthogonal", "reached"),
    [("shared", False, True), ("distributed", True, True), ("distributed", False, False)],
)
@pytest.mark.long
def test_reaches_optimum_where_it_should(data: str, orthogonal: bool, reached: bool) -> None:
    """Distributed data need grad f_i = 0 for every worker, which orthogonal noise gives; samples' gradients stay."""
    for distance in run_ranks(_long, 2, "loopback", (data, orthogonal)):
        assert (distance < 1e-8) if reached else (distance > 1e-3)


def _bytes(rank: int, n: int, data: Any, aggregation: Any) -> tuple[int, int]:
    features, labels = data_of(problem_of(n, "squared"), rank, data)
    solver = ISAGA(features.float(), labels, data=data, tau=0.25, block=2, aggregation=aggregation)
    solver.step()
    return sum(solver.traffic.sent.values()), sum(solver.traffic.received.values())


@pytest.mark.parametrize("data", ["distributed", "shared"])
def test_bytes(data: str) -> None:
    """With shared data one number along, and all n of them back from the server."""
    n, along = 4, int(data == "shared")
    sampler = BlockSampler.over(D, 0.25, block=2)
    own = 4 * (sampler.kept * sampler.blocks.room(torch.tensor([0])) + along)
    whole = 4 * (D + n * along)
    assert run_ranks(_bytes, n, "loopback", (n, data, "gather")) == [((n - 1) * own, (n - 1) * own)] * n
    served = run_ranks(_bytes, n, "loopback", (n, data, "server"))
    assert served == [((n - 1) * whole, (n - 1) * own)] + [(own, whole)] * (n - 1)


def _resume(rank: int, data: Any) -> tuple[bool, str, str]:
    features, labels = data_of(problem_of(2, "logistic"), rank, data)

    def fresh(**options: Any) -> ISAGA:
        x0 = torch.full((D,), 0.1 + rank, dtype=torch.float64)  # rank 0's counts
        return ISAGA(features, labels, loss="logistic", data=data, **{"x0": x0, **options})

    def run(solver: ISAGA, steps: int) -> Tensor:
        for _ in range(steps):
            solver.step()
        return solver.x.clone()

    first, second = fresh(), fresh(x0=None)
    assert bool((first.x == 0.1).all())
    run(first, 7)
    saved = first.state_dict()
    assert all(isinstance(value, (int, float, Tensor)) for value in saved.values())
    expected = run(first, 20)
    same = True
    for _ in range(2):  # the second time shows that running has not changed what was saved
        second.load_state_dict(saved)
        same &= torch.equal(run(second, 20), expected) and torch.equal(second.table, first.table)
    with pytest.raises(ConfigError) as other_seed:
        fresh(seed=1).load_state_dict(saved)
    second.load_state_dict(saved if rank else first.state_dict())
    with pytest.raises(ConfigError) as other_step:
        second.step()
    return same, str(other_seed.value), str(other_step.value)


@pytest.mark.parametrize("data", ["distributed", "shared"])
def test_saved_state_continues_exactly(data: str) -> None:
    for same, other_seed, other_step in run_ranks(_resume, 2, "loopback", (data,)):
        assert same and other_seed == "state_dict must have seed=1, got 0"
        assert other_step.startswith("step must be the same on all ranks, got ")


def _make(rank: int, on_rank_1: dict[str, Any]) -> None:
    options = {"features": torch.ones(4, 3), "labels": torch.ones(4), **(on_rank_1 if rank == 1 else {})}
    ISAGA(options.pop("features"), options.pop("labels"), **{"data": "shared", **options})


@pytest.mark.parametrize(
    ("options", "sentence"),
    [
        ({"loss": "hinge"}, "loss must be one of squared, logistic, got 'hinge'"),
        ({"data": "private"}, "data must be one of distributed, shared, got 'private'"),
        ({"l2": -1}, "l2 must be a finite non-negative number, got -1"),
        ({"lr": 0.0}, "lr must be a finite positive number or None, got 0.0"),
        ({"tau": 0}, "tau must be a number in (0, 1], got 0"),
        ({"aggregation": "ring"}, "aggregation must be one of gather, server, got 'ring'"),
        (
            {"features": torch.ones(4)},
            "features must be a non-empty float32 or float64 matrix, got shape",
        ),
        ({"labels": torch.ones(3)}, "labels must have one entry for each of the 4 rows, got shape (3,)"),
        ({"features": torch.full((4, 3), torch.inf)}, "features must be finite, got 12 non-finite values"),
        ({"labels": torch.zeros(4), "loss": "logistic"}, "labels must be -1 or 1 for the logistic loss"),
        ({"x0": torch.ones(4)}, "x0 must be a tensor of shape (3,), got torch.Size([4])"),
    ],
)
def test_errors_reach_all_ranks(options: dict[str, Any], sentence: str) -> None:
    with pytest.raises(RankFailed) as error:
        run_ranks(_make, 2, "loopback", (options,), timeout=20)
    assert sentence in error.value.reports[1] and "rank 1 rejected its configuration" in error.value.reports[0]


@pytest.mark.parametrize(
    ("options", "field"),
    [({"features": 2 * torch.ones(4, 3)}, "rows"), ({"l2": 0.5}, "l2"), ({"lr": 0.1}, "lr"), ({"seed": 3}, "seed")],
)
def test_ranks_agree(options: dict[str, Any], field: str) -> None:
    with pytest.raises(RankFailed) as error:
        run_ranks(_make, 2, "loopback", (options,), timeout=20)
    assert all(f"{field} must be the same on all ranks" in report for report in error.value.reports.values())


def test_nothing_to_learn_from_has_no_default_step() -> None:
    with pytest.raises(ConfigError, match="lr must be a number if the features are zero on all workers"):
        ISAGA(torch.zeros(4, 3), torch.ones(4))
