"""All ranks detect a cut link within the timeout, and those that are still connected continue."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

import pytest

from benchmarks.cluster import Cluster, wait_for, why_not
from benchmarks.peer_loss import TIMEOUT, rank_results
from benchmarks.torchrun import LAUNCHER
from tests.faults.cut_link_run import CUT_AT

ROOT = Path(__file__).resolve().parents[2]
HOSTS = 4


def cut(folder: Path, host: int) -> list[dict[str, Any]]:
    script = Path(__file__).with_name("cut_link_run.py")
    with Cluster(HOSTS, rate=10**8, name=f"do{os.getpid()}x") as cluster:
        command = [sys.executable, str(script), str(folder), str(host)]
        started = [cluster.start(i, command, PYTHONPATH=str(ROOT)) for i in range(HOSTS)]
        wait_for(started, timeout=90)
    left = rank_results(str(folder), range(HOSTS))
    assert len(left) == HOSTS
    return left


SAVES_AS_IT_FAILS = """
import subprocess, sys, time, torch, torch.distributed as dist
from decent_opt import decentralize

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
optimizer = decentralize(model, torch.optim.AdamW(model.parameters()))
try:
    for step in range(100):
        if (dist.get_rank(), step) == (0, 29):
            subprocess.run(["ip", "link", "set", "eth0", "down"], check=True)
        time.sleep(0.05)
        model(torch.randn(4, 8)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
finally:
    torch.save(model.state_dict(), f"{sys.argv[1]}/{dist.get_rank()}.pt")
"""


@pytest.mark.long
def test_a_script_can_save_and_exit_without_the_host_of_the_store(tmp_path: Path) -> None:
    if (reason := why_not()) is not None:
        pytest.skip(reason)
    script = [sys.executable, "-c", SAVES_AS_IT_FAILS, str(tmp_path)]
    command = [*LAUNCHER, "--config", '{"algorithm": "cpd", "timeout": 5}', "--", *script]
    with Cluster(3, rate=10**8, name=f"do{os.getpid()}x") as cluster:
        started = [cluster.start(i, command, GROUP_RANK=str(i)) for i in range(3)]
        assert wait_for(started, timeout=120) == [1, 1, 1]
    assert len(list(tmp_path.glob("*.pt"))) == 3


@pytest.mark.long
def test_connected_ranks_detect_cut_and_continue(tmp_path: Path) -> None:
    if (reason := why_not()) is not None:
        pytest.skip(reason)
    alone, *rest = cut(tmp_path, 0)  # rank 0 hosts torch's store
    first = CUT_AT // 2  # rounds that were complete
    # Rank 2 had its neighbours' messages, and misses them a round later.
    (near, *_), (far, *_), (other, *_) = (one["seen"] for one in rest)
    assert near == other == [0, first] and far[0] in (1, 3) and far[1] == first + 1
    assert all(one["longest"] < 3 * TIMEOUT for one in rest), rest  # a timeout, and what it takes to regroup
    assert [one["size"] for one in rest] == [3, 3, 3]
    assert len({one["loss"] for one in rest}) == 1
    assert "only 1 of 4 ranks are reachable" in alone["error"]
    assert alone["longest"] < 3 * TIMEOUT  # it waits for a list of those who are left, in vain
    assert rest[0]["loss"] < alone["loss"]
