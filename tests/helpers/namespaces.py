"""Run shell scripts on two hosts, which are network namespaces with no route to anywhere else."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from benchmarks.cluster import Cluster, shell, why_not


class Hosts:
    """The hosts of a running cluster. Their scripts start in `folder`, and write to one log per host."""

    def __init__(self, cluster: Cluster, folder: Path) -> None:
        self.cluster = cluster
        self.folder = folder

    def start(self, host: int, script: str) -> subprocess.Popen[bytes]:
        command = ["ip", "netns", "exec", self.cluster.namespace(host), "bash", "-e", "-c", script]
        variables = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "OMP_NUM_THREADS": "1"}
        with (self.folder / f"host{host}.log").open("ab") as log:
            return subprocess.Popen(command, cwd=self.folder, env=os.environ | variables, stdout=log, stderr=log)

    def run(self, host: int, script: str) -> None:
        self.finish([self.start(host, script)])

    def wait_until(
        self, condition: Callable[[], bool], jobs: Sequence[subprocess.Popen[bytes]], seconds: float = 300
    ) -> None:
        """Wait for a condition. Fail with the logs if a job fails or the time is up."""
        deadline = time.monotonic() + seconds
        while not condition():
            assert time.monotonic() < deadline and not any(job.poll() for job in jobs), self.logs()
            time.sleep(0.05)

    def finish(self, jobs: Sequence[subprocess.Popen[bytes]], seconds: float = 300) -> None:
        self.wait_until(lambda: all(job.poll() == 0 for job in jobs), jobs, seconds)

    def logs(self) -> str:
        return "\n".join(log.read_text("utf-8", "replace") for log in sorted(self.folder.glob("host*.log")))

    def filter_input(self, host: int, rules: str) -> None:
        """Drop the packets from the other host that these nftables rules do not accept."""
        chain = f"type filter hook input priority 0; policy drop; iifname != eth0 accept; {rules};"
        self.run(host, f"nft 'table inet firewall {{ chain input {{ {chain} }}; }}'")

    def interrupt_network(self, seconds: float) -> None:
        """Lose all packets between the hosts for some time. Their own links stay up."""
        shell(f"ip -n {self.cluster.name}-bridge link set br0 down")
        time.sleep(seconds)
        shell(f"ip -n {self.cluster.name}-bridge link set br0 up")

    def kill(self, host: int) -> None:
        """Kill all processes of a host."""
        for process in shell(f"ip netns pids {self.cluster.namespace(host)}").split():
            with suppress(ProcessLookupError):
                os.kill(int(process), signal.SIGKILL)


@contextmanager
def two_hosts(folder: Path, programs: Sequence[str]) -> Iterator[Hosts]:
    """Create the hosts, or skip the test if namespaces or programs are missing."""
    if missing := [program for program in programs if shutil.which(program) is None]:
        pytest.skip(f"needs {', '.join(missing)}: apt install nftables wireguard-tools wireguard-go iputils-ping")
    if (reason := why_not()) is not None:
        pytest.skip(reason)
    with Cluster(2, name=f"do{os.getpid()}n") as cluster:
        hosts = Hosts(cluster, folder)
        try:
            yield hosts
        finally:
            hosts.kill(0)
            hosts.kill(1)
