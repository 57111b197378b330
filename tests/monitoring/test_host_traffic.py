"""The report's account of all that leaves a host, with simulated counters and with the kernel's."""

from __future__ import annotations

import os
import re
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from benchmarks.cluster import Cluster, wait_for, why_not
from decent_opt.communication import survey
from decent_opt.monitoring import host_traffic
from decent_opt.monitoring.costs import Costs
from decent_opt.monitoring.description import Method, Network
from decent_opt.monitoring.engine_info import EngineInfo
from decent_opt.monitoring.report import RunReport
from decent_opt.monitoring.usage import Usage
from tests.helpers.reports import forget_reports

MB = 10**6
NETWORK = Network(workers=2, hosts=2, prints=True, interfaces=["eth0", "eth1", "bond0"], ranks_on_host=2)
NOTICE = "most of this host's traffic is not compressed"
UNCOUNTED = "only decent-opt's own messages are counted"


@pytest.fixture(autouse=True)
def new_process(monkeypatch: pytest.MonkeyPatch) -> None:
    forget_reports()
    monkeypatch.setattr(host_traffic, "psutil", SimpleNamespace(net_io_counters=mock.Mock(return_value={})))


class Host:
    """A host with two ranks, whose steps take half a second."""

    def __init__(self, network: Network = NETWORK) -> None:
        self.now = 0.0
        self.counters = dict.fromkeys(["lo", "eth0", "eth1", "bond0"], 10**12)
        self.send()
        self.report = RunReport(lambda: self.now)
        self.report.connect(network)

    def send(self, **megabytes: float) -> None:
        for name, size in megabytes.items():
            self.counters[name] += round(size * MB)
        counters = {name: SimpleNamespace(bytes_sent=count) for name, count in self.counters.items()}
        host_traffic.psutil.net_io_counters.return_value = counters

    def train(
        self, steps: int, per_rank: float = 1, seconds: float = 0.5, wait: float = 0.2, **megabytes: float
    ) -> None:
        for _ in range(steps):
            self.now += seconds
            self.send(**megabytes)
            self.report.add(Costs(wait_seconds=wait, sent_bytes=round(per_rank * MB), plain_bytes=8 * MB))
            self.report.end_step(lambda: Method("allreduce", 4))

    def finish(self, capsys: pytest.CaptureFixture[str]) -> str:
        self.report.finish()
        return capsys.readouterr().err


@pytest.mark.parametrize(("setting", "option"), [(None, '{"shard_group_size": "host"}'), ("HYBRID", "HYBRID")])
def test_foreign_traffic_replaces_the_advice(setting, option, capsys) -> None:
    host = Host()
    host.report.is_sharded = True
    host.report.usage = Usage.LAUNCHER
    host.report.info = replace(host.report.info, replicas_setting=setting)
    host.train(100, eth1=5, eth0=0.1, lo=50)
    printed = host.finish(capsys)
    assert "per rank\n  this host sent 500 MB on eth1, about 200 MB of it through decent-opt" in printed
    assert printed.count(NOTICE) == printed.count(option) == 1
    assert "advice" not in printed


def test_zero_is_not_told_to_use_replicas_that_it_would_refuse(capsys) -> None:
    host = Host()
    host.report.is_sharded = True
    host.report.info = EngineInfo("ZeRO-3", replicas_may_help=False)
    host.train(30, eth0=9)
    printed = host.finish(capsys)
    assert NOTICE in printed and "fits one host" not in printed


@pytest.mark.parametrize("megabytes", [2, 20])
def test_fast_steps_get_no_advice_from_a_small_share(megabytes, capsys) -> None:
    host = Host()
    host.train(50, seconds=0.03, wait=0.01, eth0=megabytes)
    printed = host.finish(capsys)
    assert ("advice" in printed) == (megabytes == 2)
    assert NOTICE not in printed  # It may have been a burst.


@pytest.mark.parametrize("has_muon", [False, True])
def test_the_plain_bytes_are_a_lower_bound_if_the_engine_sends_more_than_is_counted(has_muon, capsys) -> None:
    host = Host()
    host.report.plain_sends_more = has_muon
    host.train(50, eth0=2)
    assert ("sends at least 400 MB" in host.finish(capsys)) == has_muon


def test_bursts_count_only_in_the_total(capsys) -> None:
    host = Host()
    for _ in range(4):
        host.send(eth0=1000)  # the initial broadcast, and then checkpoints
        host.train(25, eth0=2.1)
    host.send(eth1=9000)  # to a storage network
    printed = host.finish(capsys)
    assert "this host sent 4.21 GB on eth0" in printed
    assert NOTICE not in printed and printed.count("advice: ") == 1


def test_traffic_during_a_pause_is_not_counted(capsys) -> None:
    host = Host()
    for _ in range(60):
        host.report.resume()
        host.train(1, eth0=2)
        host.report.pause()
        host.now += 0.5
        host.send(eth0=16)
    printed = host.finish(capsys)
    assert "this host sent 120 MB on eth0, about 120 MB" in printed
    assert NOTICE not in printed and printed.count("advice: ") == 1


def test_foreign_traffic_between_pauses_is_noticed(capsys) -> None:
    host = Host()
    for _ in range(30):
        host.train(1, eth0=9)
        host.report.pause()
        host.report.resume()
    assert NOTICE in host.finish(capsys)


def test_a_bond_counts_once_and_may_be_reset(capsys) -> None:
    host = Host()
    host.train(10, bond0=2, eth0=1, eth1=1)
    host.counters["bond0"] = 0
    del host.counters["eth1"]
    host.train(10, bond0=2, eth0=2)
    assert "this host sent 40 MB on bond0, about 40 MB" in host.finish(capsys)


def test_the_overhead_of_a_tiny_model_gets_no_notice(capsys) -> None:
    host = Host()
    host.train(30, per_rank=0.001, eth0=0.02)
    assert NOTICE not in host.finish(capsys)


def test_a_reference_model_is_not_foreign(capsys) -> None:
    host = Host()
    reference = RunReport()
    reference.connect(NETWORK)
    for step in range(1, 31):
        reference.add_unrecorded(Costs(sent_bytes=3 * MB * step))
        host.train(1, eth0=8)
    assert "this host sent 240 MB on eth0, about 240 MB" in host.finish(capsys)


def test_ranks_that_take_turns_report_per_host(capsys) -> None:
    host = Host(replace(NETWORK, turns=2))
    for _ in range(20):
        host.train(1, per_rank=0, eth0=1.1)
        host.train(1, per_rank=1, eth0=1.1)
    assert re.search("sent 40 MB where .*, per host\n  this host sent 44 MB on eth0, about 40 MB", host.finish(capsys))


@pytest.mark.parametrize("megabytes", [0, 0.1])
def test_a_counter_that_misses_our_messages_is_not_shown(megabytes, capsys) -> None:
    host = Host()
    host.train(10, eth0=megabytes, lo=2)
    assert UNCOUNTED in host.finish(capsys)


@pytest.mark.parametrize("answer", [FileNotFoundError, ValueError, lambda **_: {}])
def test_an_unreadable_counter_does_not_fail_the_run(answer, capsys) -> None:
    host = Host()
    host.train(1, eth0=2)
    host_traffic.psutil.net_io_counters.side_effect = answer
    assert UNCOUNTED in host.finish(capsys)


@pytest.mark.parametrize(
    ("hosts", "world", "launched", "factor"),
    [("ab", 8, "", 4), ("ab", 16, "4", 4), ("aabb", 4, "2", 4 / 3), ("aaab", 4, "", 1)],
    ids=["HSDP", "pipeline across hosts", "every rank is a worker", "unequal hosts"],
)
@pytest.mark.parametrize("variable", ["LOCAL_WORLD_SIZE", "LOCAL_SIZE"])
def test_a_ranks_bytes_are_scaled_to_its_host(variable, hosts, world, launched, factor, monkeypatch) -> None:
    group = SimpleNamespace(is_initialized=lambda: True, get_world_size=lambda: world, get_rank=lambda: 0)
    monkeypatch.setattr(survey, "dist", group)
    monkeypatch.setattr(survey, "_network_identity", lambda: "a")
    monkeypatch.setattr(survey, "os", SimpleNamespace(environ={variable: launched}))
    transport: Any = SimpleNamespace(rank=0, size=len(hosts), gather=lambda _: list(hosts))
    network = survey.survey(transport, None)
    assert network.ranks_on_host * network.remote_share == pytest.approx(factor)


@pytest.mark.long
@pytest.mark.timeout(200)
@pytest.mark.parametrize("elements", [0, 2**19], ids=["dense", "experts"])
def test_the_total_agrees_with_the_kernel(elements: int, capfd: pytest.CaptureFixture[str]) -> None:
    if reason := why_not():
        pytest.skip(reason)
    programs = Path(sys.executable).parent
    script = [str(Path(__file__).with_name("expert_traffic.py")), str(elements)]
    with Cluster(2, name=f"do{os.getpid()}t") as cluster:
        launch = ["env", "-u", "RANK", "-u", "LOCAL_RANK", "-u", "WORLD_SIZE", f"{programs}/decent-opt", "run", "--"]
        launch += [f"{programs}/torchrun", "--nnodes=2", "--nproc-per-node=2", f"--master-addr={cluster.address(0)}"]
        hosts = [cluster.start(host, [*launch, f"--node-rank={host}", *script]) for host in range(2)]
        assert wait_for(hosts, 150) == [0, 0]
        counted = cluster.sent(0)
    printed = capfd.readouterr().err
    ((total, own),) = re.findall(r"24 steps in total: .*\n  this host sent (\S+) MB on eth0, about (\S+) MB", printed)
    # The kernel also counts the rendezvous and packet headers. Two ranks each send half of their floats away.
    assert float(total) * MB == pytest.approx(counted, rel=0.15)
    assert float(own) * MB == pytest.approx(counted - 24 * 4 * elements, rel=0.15)
    assert printed.count(NOTICE) == bool(elements)
