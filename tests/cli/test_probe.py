"""The probe measures the network, and plans with it."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.cluster import Cluster, wait_for, why_not
from tests.helpers.ports import reserve_port

ROOT = Path(__file__).resolve().parents[2]
OWN = {"PYTHONPATH": str(ROOT), "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1", "COLUMNS": "120"}
QUESTION = ["--parameters", "1M", "--step", "60"]  # steps so long that plain DDP will do, however busy this machine is
DIES = """
import os, typer
from decent_opt import probe
from decent_opt.communication import DistributedTransport
DistributedTransport.post = lambda *_, **__: os._exit(9)
typer.run(probe.main)
"""


def probe(*launcher: str, **environment: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *launcher, "-m", "decent_opt.probe", *QUESTION]
    return subprocess.run(command, env=os.environ | OWN | environment, capture_output=True, text=True, timeout=280)


@pytest.mark.long
def test_the_probe_measures_between_two_processes_and_plans() -> None:
    done = probe("-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2")
    assert done.returncode == 0, done.stderr
    assert "2 workers, " in done.stdout and "latency" in done.stdout
    assert done.stdout.count("Use plain DDP") == 1  # the first rank prints
    assert "The flags above belong to `decent-opt plan`." in done.stdout  # The probe has no --row or --all.


@pytest.mark.long
def test_the_probe_ends_when_another_machine_dies() -> None:
    # By hand: torchrun would end the survivor by itself, as it does on one machine.
    place = {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "1", "LOCAL_RANK": "0"}
    place |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(reserve_port())}
    environment = os.environ | OWN | place
    with subprocess.Popen([sys.executable, "-c", DIES, *QUESTION], env=environment | {"RANK": "1"}) as dies:
        done = probe(**place, RANK="0")
    assert (dies.returncode, done.returncode) == (9, 1)
    assert "decent-opt: not all workers responded: " in done.stderr


def test_probe_prints_usage() -> None:
    done = probe()
    assert done.returncode == 2
    assert "decent-opt: this command must be started by torchrun with at least 2 workers, got 1" in done.stderr


@pytest.mark.long
def test_the_probe_sees_hosts_and_the_link_between_them(tmp_path: Path) -> None:
    if (reason := why_not()) is not None:
        pytest.skip(reason)
    command = f"exec {sys.executable} -m decent_opt.probe {' '.join(QUESTION)} > {tmp_path}/$RANK"
    with Cluster(2, rate=5 * 10**7, name=f"do{os.getpid()}p") as cluster:
        size = {"WORLD_SIZE": "4", "LOCAL_WORLD_SIZE": "2", "PYTHONPATH": str(ROOT), "COLUMNS": "120"}
        ranks = [(host, place) for host in range(2) for place in range(2)]
        started = [
            cluster.start(host, ["sh", "-c", command], **size, RANK=str(2 * host + place), LOCAL_RANK=str(place))
            for host, place in ranks
        ]
        assert wait_for(started, 250) == [0] * 4
    said = (tmp_path / "0").read_text("utf-8")
    assert "4 workers, 2 hosts of 2, cpu" in said and "inside a host" in said
    found = re.search(r"bandwidth to neighbors .* ([0-9.]+) Mbit/s", said)
    assert found is not None and 30 < float(found[1]) < 55  # of the host, whose two ranks share the 50
