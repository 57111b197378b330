"""A job survives an outage of a minute, and a firewall that forgets idle connections, and names a lost host."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.helpers.namespaces import Hosts, two_hosts

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

SCRIPT = Path(__file__).with_name("unreliable_network_run.py")
FIREWALL_SECONDS = 25
RENDEZVOUS = {
    "static": "--node-rank {host} --master-addr {first}",
    "c10d": "--rdzv-backend c10d --rdzv-endpoint {first}:29500 --local-addr {own}",
}
JOBS = [("launcher", "c10d"), ("enable", "static"), ("api", "static")]


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    with two_hosts(tmp_path, ["nft"]) as hosts:
        yield hosts


def start_training(hosts: Hosts, entry: str, rendezvous: str) -> list[subprocess.Popen[bytes]]:
    launcher = "decent-opt run --config allreduce --" if entry == "launcher" else ""
    jobs = []
    for host in range(2):
        flags = RENDEZVOUS[rendezvous].format(
            host=host, first=hosts.cluster.address(0), own=hosts.cluster.address(host)
        )
        jobs.append(
            hosts.start(host, f"GLOO_SOCKET_IFNAME=eth0 {launcher} torchrun --nnodes 2 {flags} {SCRIPT} {entry}")
        )
    hosts.wait_until((hosts.folder / "training").exists, jobs)
    return jobs


@pytest.mark.parametrize(("entry", "rendezvous"), JOBS)
def test_job_survives_firewall_that_forgets_idle_connections(hosts: Hosts, entry: str, rendezvous: str) -> None:
    for host in range(2):
        hosts.filter_input(host, "ct state established,new accept")
        setting = "/proc/sys/net/netfilter/nf_conntrack_tcp"  # of this namespace
        hosts.run(host, f"echo 0 > {setting}_loose; echo {FIREWALL_SECONDS} > {setting}_timeout_established")
    jobs = start_training(hosts, entry, rendezvous)
    time.sleep(FIREWALL_SECONDS + 10)
    (hosts.folder / "finish").touch()
    hosts.wait_until(lambda: hosts.logs().count("finished\n") == 2, jobs, 30)
    if rendezvous == "c10d":  # Without its heartbeats, torchrun itself waits for minutes in its exit barrier.
        hosts.finish(jobs, 30)


@pytest.mark.parametrize(("entry", "rendezvous"), JOBS)
def test_job_survives_outage_of_a_minute(hosts: Hosts, entry: str, rendezvous: str) -> None:
    jobs = start_training(hosts, entry, rendezvous)
    hosts.interrupt_network(65)
    time.sleep(55)  # TCP has doubled its retransmission timeout. torchrun may give up even after that.
    (hosts.folder / "finish").touch()
    hosts.finish(jobs, 90)
    assert hosts.logs().count("finished\n") == 2
    assert hosts.logs().count("has not answered for") >= 2
    assert "stopped answering" not in hosts.logs()


@pytest.mark.parametrize(("entry", "lost"), [("launcher", 1), ("launcher", 0), ("enable", 1), ("api", 0)])
def test_vanished_host_is_named_within_a_minute(hosts: Hosts, entry: str, lost: int) -> None:
    jobs = start_training(hosts, entry, "static")
    survivor = jobs[1 - lost]
    log = hosts.folder / f"host{1 - lost}.log"
    (hosts.folder / "wait").touch()
    hosts.wait_until((hosts.folder / "waiting").exists, jobs)
    hosts.cluster.link(lost, up=False)
    hosts.wait_until(lambda: f"(node {lost}) has not answered for" in log.read_text(), [survivor], 60)

    hosts.kill(lost)
    hosts.cluster.link(lost, up=True)  # as after a reboot, which resets the connections
    hosts.wait_until(lambda: f"(node {lost}) stopped answering" in log.read_text(), [], 120)
    assert survivor.wait(120) != 0
    if entry == "launcher":
        assert "resume from the last checkpoint" in log.read_text().splitlines()[-1]


def test_stopped_rank_is_not_reported_as_a_lost_host(hosts: Hosts) -> None:
    jobs = start_training(hosts, "launcher", "static")
    processes = f"ip netns pids {hosts.cluster.namespace(1)} | xargs kill"
    subprocess.run(f"{processes} -STOP", shell=True, check=True)
    time.sleep(70)
    subprocess.run(f"{processes} -CONT", shell=True, check=True)
    (hosts.folder / "finish").touch()
    hosts.finish(jobs, 60)
    assert "has not answered" not in hosts.logs()
