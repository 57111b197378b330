"""Elastic training in an emulated cluster: hosts fail, rejoin and join late, and a link is cut."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from benchmarks.cluster import Cluster, wait_for, why_not
from decent_opt.islands.secret import SECRET
from decent_opt.testing import run_ranks
from tests.islands import cluster_worker

ROOT = Path(__file__).resolve().parents[2]
PORT = 29700
ROUND = 5.0  # seconds that a round may take where ten processes share two cores


class Machines:
    """The islands of the test by their hosts; each has two processes."""

    def __init__(self, cluster: Cluster, folder: Path) -> None:
        self.cluster, self.folder = cluster, folder
        self.running: dict[int, list[subprocess.Popen[bytes]]] = {}

    def start(self, host: int, meet: int) -> None:
        """What `torchrun --nproc-per-node 2` does. Inside a machine nothing needs its link."""
        command = [
            sys.executable,
            cluster_worker.__file__,
            str(self.folder),
            str(host),
            f"{self.cluster.address(meet)}:{PORT}",
        ]
        more = {"PYTHONPATH": str(ROOT), SECRET: "0123456789abcdefghijklmnopqrstuv", "WORLD_SIZE": "2"}
        more |= {"MASTER_ADDR": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo"}
        self.running[host] = [self.cluster.start(host, command, **more, RANK=str(rank)) for rank in range(2)]

    def kill(self, *hosts: int) -> None:
        processes = [process for host in hosts for process in self.running.pop(host)]
        for process in processes:
            os.killpg(process.pid, signal.SIGKILL)
        for process in processes:
            process.wait()
        for host in hosts:
            for worker in (2 * host, 2 * host + 1):
                (self.folder / f"{worker}.json").unlink()

    def records_of(self, host: int) -> list[dict[str, Any]]:
        """What the workers of a host have said last."""
        files = [self.folder / f"{worker}.json" for worker in (2 * host, 2 * host + 1)]
        return [json.loads(file.read_text()) if file.exists() else {"step": 0, "islands": 0} for file in files]

    def wait_until(self, islands: dict[int, int], patience: float = 600) -> None:
        """Each of these hosts sees so many islands."""
        until = time.monotonic() + patience
        while any(said["islands"] != islands[host] for host in islands for said in self.records_of(host)):
            assert time.monotonic() < until, {host: self.records_of(host) for host in islands}
            codes = [process.poll() for host in self.running for process in self.running[host]]
            assert not any(codes), f"a worker has failed: {codes}"
            time.sleep(0.1)


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_elastic_training(tmp_path: Path) -> None:
    if (reason := why_not()) is not None:
        pytest.skip(reason)
    with Cluster(5, rate=10**8, name=f"do{os.getpid()}x") as cluster:
        machines = Machines(cluster, tmp_path)
        try:
            machines.start(0, meet=0)
            machines.wait_until({0: 1})
            for host in (1, 2, 3):
                machines.start(host, meet=0)
            machines.wait_until(dict.fromkeys(range(4), 4))
            machines.kill(0, 2)  # where the run began, too
            machines.wait_until({1: 2, 3: 2})
            machines.start(0, meet=0)  # the same command; nobody is there, and the others find it
            machines.start(4, meet=1)
            stay = [0, 1, 3, 4]
            machines.wait_until(dict.fromkeys(stay, 4))
            cluster.link(3, up=False)
            machines.wait_until({0: 3, 1: 3, 3: 1, 4: 3})
            cluster.link(3, up=True)
            machines.wait_until(dict.fromkeys(stay, 4))
            stop = max(machines.records_of(host)[0]["step"] for host in stay) + cluster_worker.LAST + 50
            cluster_worker.say(tmp_path / "stop", stop)
        finally:
            left = [process for host in sorted(machines.running) for process in machines.running[host]]
            codes = wait_for(left, timeout=400 if sys.exc_info()[0] is None else 1)
    assert codes == [0] * 8  # so nobody was started again who was not killed
    ends = {host: machines.records_of(host) for host in stay}
    assert {end["step"] for pair in ends.values() for end in pair} == {stop}
    # Host 0 came back with its own run, and host 3 was disconnected. Both rejoin the others, which lose no steps.
    assert [end["jumps"] for host in (1, 4) for end in ends[host]] == [0] * 4
    assert max(end["longest"][-1] for pair in ends.values() for end in pair) < cluster_worker.TIMEOUT + ROUND, ends
    losses = {json.loads((tmp_path / f"{2 * host + rank}-loss.json").read_text()) for host in stay for rank in range(2)}
    assert len(losses) == 1
    alone = run_ranks(cluster_worker.undisturbed, 4, "loopback", (stay, stop), timeout=600)
    assert losses.pop() < 1.02 * alone[0]
