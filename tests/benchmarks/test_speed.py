"""A step of each method is measured, on ranks of this machine and on emulated hosts."""

from __future__ import annotations

import os

import pytest

from benchmarks import speed
from benchmarks.cluster import Cluster, why_not
from benchmarks.methods import METHODS, find
from benchmarks.step_time import measure
from decent_opt.testing import RankPool

pytestmark = pytest.mark.long  # these check a benchmark script, not the package


@pytest.mark.parametrize("name", METHODS)
def test_every_method_trains_and_is_measured(ranks: RankPool, name: str) -> None:
    if name == "diloco":
        pytest.importorskip("torchft", reason="only make bench-hosts installs torchft")
    one, two = ranks.run(measure, 2, (name, 0.004, 0.002, 0.01))
    assert one == two
    assert min(one["seconds"], one["alone"]) > 0.002
    assert one["steps"] % find(name).options.get("period", 1) == 0
    assert one["bytes"] > 0


def test_on_emulated_hosts() -> None:
    if (reason := why_not()) is not None:
        pytest.skip(reason)
    cell = {"method": "pd:period=2", "millions": 0.1, "compute": 0.01, "optimizer": "adamw"}
    with Cluster(2, rate=10**8, name=f"do{os.getpid()}s") as cluster:
        numbers = speed.measure(cluster, cell, seconds=0.5, limit=60)
    assert numbers is not None
    # Two hosts send each other their 0.4 MB every second step.
    assert numbers["bytes"] == pytest.approx(0.2e6, rel=0.15)


def test_powersgd_is_timed_with_several_buckets(ranks: RankPool) -> None:
    """PowerSGD's collectives would deadlock on gloo if two buckets were in flight."""
    one, two = ranks.run(measure, 2, ("powersgd:bucket_cap_mb=1", 2.0, 0.05, 0.01, "adamw"))
    assert one == two
    assert one["seconds"] > 0.05


def test_method_names() -> None:
    assert find("averager:period=4").options == {"period": 4}
    assert find("pd:topology=torus").options == {"algorithm": "pd", "period": 8, "topology": "torus"}
    with pytest.raises(ValueError, match=r"method must be one of ddp, .*got 'dpd'"):
        find("dpd")
    with pytest.raises(ValueError, match="option must be NAME=VALUE, got 'period'"):
        find("pd:period")
