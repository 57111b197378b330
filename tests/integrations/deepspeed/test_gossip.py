"""ZeRO stages 0 to 3 on gloo ranks match the reference implementation after every step."""

from __future__ import annotations

import itertools
from typing import Any

import pytest
import torch
from torch import Tensor

from decent_opt.testing import RankPool
from tests.helpers.combinations import quick
from tests.integrations.deepspeed import small_deepspeed as small
from tests.integrations.deepspeed.reference import simulated_rows
from tests.integrations.deepspeed.small_deepspeed import Cell

pytest.importorskip("deepspeed", reason="deepspeed is not installed")
pytestmark = pytest.mark.timeout(200)

# Four cells a stage, two levels each of dtype, algorithm, groups and accumulation; every pair of levels is among them.
CELLS = [
    Cell(stage, dtype, algorithm, 1 + (a ^ b), 1 + ((a, b)[stage % 2] ^ (stage > 1)))
    for stage in range(4)
    for (a, dtype), (b, algorithm) in itertools.product(enumerate(("fp32", "bf16")), enumerate(("pd", "cpd")))
]
STEPS = 7


def follow(rank: int, cell: Cell, block: dict[str, Any]) -> dict[str, Any]:
    """Start, masters after each step, weights, rounds begun; and all again after `consensus_`."""
    engine = small.engine_of(cell, small.settings(cell, block))
    groups = engine.decent.carrier.param_groups
    start = [(i, p.detach().clone()) for i, group in enumerate(groups) for p in group["params"]]
    rows, weights, rounds = [], [], []
    for _ in small.train(engine, cell, rank, range(STEPS)):
        rows.append(small.masters(engine).clone())
        weights.append(small.weights(engine))
        rounds.append(engine.decent.rounds.group["decent_round"])
    kinds = [record.kind for record in engine.decent.monitor.records]
    with engine.averaged():
        mean = small.weights(engine)
    back = small.weights(engine)
    distance = engine.consensus_distance()
    engine.consensus_()
    equal = small.weights(engine)
    engine.decent.close()
    found = {"start": start, "rows": torch.stack(rows), "weights": torch.stack(weights), "rounds": rounds}
    return found | {"kinds": kinds, "mean": mean, "back": back, "equal": equal, "distance": distance}


def check_against_simulator(cell: Cell, found: list[dict[str, Any]], topology: str, shards: int) -> None:
    replicas = len(found) // shards
    expected = simulated_rows(cell, [f["start"] for f in found[:shards]], topology, replicas, STEPS)
    rows = [torch.cat([f["rows"] for f in found[r * shards : (r + 1) * shards]], dim=1) for r in range(replicas)]
    error = (torch.stack(rows, 1) - expected).abs() / expected.abs().max()
    if cell.dtype == "fp32":
        assert float(error.max()) < 1e-6  # sums in another order
        return
    # Activations and gradients have 8 bits, and the sign of what is nearly zero may differ: only the mean is small.
    apart = simulated_rows(cell, [f["start"] for f in found[:shards]], topology, replicas, STEPS, period=1000)
    unmixed = float((apart - expected).abs().mean() / expected.abs().max())
    assert float(error.mean()) < 1.5e-3 < unmixed / 4


def check_consensus(cell: Cell, found: list[dict[str, Any]], shards: int) -> None:
    rounding = 1e-6 if cell.dtype == "fp32" else 4e-3
    last = torch.stack([f["weights"][-1] for f in found])
    for f in found:
        assert f["rounds"] == [step // small.PERIOD for step in range(1, STEPS + 1)]
        assert f["kinds"] == ["gossip"] * (STEPS // small.PERIOD)
        assert torch.equal(f["back"], f["weights"][-1])
        assert torch.equal(f["equal"], found[0]["equal"])
        assert torch.equal(f["equal"], f["mean"])
        assert float((f["equal"] - last.mean(0)).abs().max()) < rounding
    for first in range(0, len(found), shards):
        assert all(torch.equal(f["weights"], found[first]["weights"]) for f in found[first : first + shards])
    distance = (last[::shards] - last.mean(0)).square().sum(1).mean().sqrt()
    # The padding of shards counts, too, which signs are drawn for.
    assert found[0]["distance"] == pytest.approx(float(distance), rel=1e-3 if cell.dtype == "fp32" else 0.1)


def test_cells_cover_all_pairs() -> None:
    levels: list[tuple[Any, ...]] = [(0, 1, 2, 3), ("fp32", "bf16"), ("pd", "cpd"), (1, 2), (1, 2)]
    values = [(c.stage, c.dtype, c.algorithm, c.groups, c.accumulation) for c in CELLS]
    for (i, one), (j, two) in itertools.combinations(enumerate(levels), 2):
        assert {(v[i], v[j]) for v in values} == set(itertools.product(one, two))


@pytest.mark.parametrize("cell", quick(CELLS[::9], CELLS), ids=str)
def test_four_ranks_match_reference(deepspeed_ranks: RankPool, cell: Cell) -> None:
    shards = 2 if cell.stage else 1
    found = deepspeed_ranks.run(follow, 4, (cell, small.block_of(cell)))
    check_against_simulator(cell, found, "ring", shards)
    check_consensus(cell, found, shards)


def model_follows(rank: int, cell: Cell) -> list[float]:
    """After each step: what the model has, less the masters in its dtype."""
    engine = small.engine_of(cell, small.settings(cell, small.block_of(cell, topology="complete")))
    apart = []
    for _ in small.train(engine, cell, rank, range(4)):
        have = small.weights(engine)
        engine.decent.masters.refresh()
        apart.append(float((small.weights(engine) - have).abs().max()))
    engine.decent.close()
    return apart


@pytest.mark.parametrize("cell", [Cell(stage, "bf16") for stage in range(4)], ids=str)
def test_the_model_follows_its_masters(deepspeed_ranks: RankPool, cell: Cell) -> None:
    assert deepspeed_ranks.run(model_follows, 4, (cell,)) == [[0.0] * 4] * 4


def with_offload(rank: int, stage: int) -> list[tuple[Tensor, Tensor, Tensor, float]]:
    """Masters, model, the average and the distance after some steps: on the device, and in host memory."""
    cell, found = Cell(stage), []
    for device in ("none", "cpu"):
        zero = {"stage": stage, "offload_optimizer": {"device": device}}
        if stage == 3:
            zero["offload_param"] = {"device": device}
        more = {"zero_optimization": zero, "zero_force_ds_cpu_optimizer": False}
        engine = small.engine_of(cell, small.settings(cell, small.block_of(cell, warmup_steps=2), **more))
        for _ in small.train(engine, cell, rank, range(5)):
            pass
        with engine.averaged():
            mean = small.weights(engine)
        found.append((small.masters(engine).clone(), small.weights(engine), mean, engine.consensus_distance()))
        engine.decent.close()
    return found


@pytest.mark.parametrize("stage", quick([3], [1, 2, 3]))
def test_offloading_to_host_memory_changes_nothing(deepspeed_ranks: RankPool, stage: int) -> None:
    results = deepspeed_ranks.run(with_offload, 4, (stage,))
    for there, in_host_memory in results:
        assert there[3] == in_host_memory[3] > 0
        assert all(torch.equal(one, other) for one, other in zip(there[:3], in_host_memory[:3], strict=True))
    assert not torch.equal(results[0][0][1], results[2][0][1])  # the replicas have parted since the last round


def equal_after_rounds(rank: int, cell: Cell) -> list[Tensor]:
    engine = small.engine_of(cell, small.settings(cell, small.block_of(cell, topology="complete")))
    weights = [small.weights(engine) for _ in small.train(engine, cell, rank, range(4))]
    engine.decent.close()
    return weights


@pytest.mark.long
@pytest.mark.parametrize("cell", [Cell(stage, dtype) for stage in range(4) for dtype in ("fp32", "bf16")], ids=str)
def test_after_a_round_on_the_complete_graph_all_are_equal(deepspeed_ranks: RankPool, cell: Cell) -> None:
    steps = list(zip(*deepspeed_ranks.run(equal_after_rounds, 4, (cell,)), strict=True))
    equal = [all(torch.equal(w, weights[0]) for w in weights) for weights in steps]
    assert equal == [False, True, False, True]


@pytest.mark.parametrize("cell", [Cell(0), Cell(1, groups=2), Cell(3, algorithm="cpd")], ids=str)
def test_two_ranks_match_reference(deepspeed_ranks: RankPool, cell: Cell) -> None:
    block = small.block_of(cell, **({"shard_group_size": 1} if cell.stage else {}))
    found = deepspeed_ranks.run(follow, 2, (cell, block))
    check_against_simulator(cell, found, "ring", 1)
    check_consensus(cell, found, 1)
