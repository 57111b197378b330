"""A step of each method is measured, on ranks of this machine and on emulated hosts."""

from __future__ import annotations

import os

import pytest

from benchmarks import processor, speed
from benchmarks.cluster import Cluster, why_not
from benchmarks.methods import METHODS, find, installed, without_lr
from benchmarks.step_time import measure
from decent_opt.testing import RankPool

pytestmark = pytest.mark.long  # these check a benchmark script, not the package


@pytest.mark.parametrize("name", METHODS)
def test_every_method_trains_and_is_measured(ranks: RankPool, name: str) -> None:
    if not installed([name]):
        pytest.skip("its package is not installed")
    one, two = ranks.run(measure, 2, (name, 0.004, 0.002, 0.01))
    assert one == two
    assert min(one["seconds"], one["alone"]) > 0.002
    assert one["steps"] % find(name).options.get("period", 1) == 0
    assert one["bytes"] > 0


def test_on_emulated_hosts() -> None:
    if (reason := why_not()) is not None:
        pytest.skip(reason)
    cell = {"method": "ours-average:period=2", "millions": 0.1, "compute": 0.01, "optimizer": "adamw"}
    with Cluster(2, rate=10**8, name=f"do{os.getpid()}s") as cluster:
        numbers = speed.measure(cluster, cell, seconds=0.5, limit=60)
    assert numbers is not None
    # Two hosts send each other their 0.4 MB every second step.
    assert numbers["bytes"] == pytest.approx(0.2e6, rel=0.15)


def test_names() -> None:
    method = find("averager:period=4,lr=0.3")
    assert (method.options, method.lr) == ({"period": 4}, 0.3)
    assert find("ours:topology=ring").options == {"topology": "ring"}
    assert [without_lr(name) for name in ("ddp:lr=1", "ours:lr=1,period=4")] == ["ddp", "ours:period=4"]
    with pytest.raises(ValueError, match=r"method: allowed are ddp, .*got 'dpd'"):
        find("dpd")
    with pytest.raises(ValueError, match="option: needed is NAME=VALUE, got 'period'"):
        find("ours:period")


@pytest.mark.timeout(400)
def test_the_processors_time_is_measured_in_turns() -> None:
    if (reason := why_not()) is not None:
        pytest.skip(reason)
    (alone, commit, tree), clock = processor.measure("HEAD", "sgd", turns=2).mean(1).unbind(1)
    assert 0 < alone < min(commit, tree)
    assert bool((clock > processor.COMPUTE).all())
