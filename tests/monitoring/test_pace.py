"""The report names the hosts that set the pace, with their compute times."""

from __future__ import annotations

import json
import re
import socket
import threading
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
import torch.distributed as dist

from decent_opt.communication import connect
from decent_opt.communication.survey import survey
from decent_opt.monitoring.pace import HostTime
from tests.helpers.differential import launch
from tests.helpers.reports import fresh_reports
from tests.monitoring.simulated import NETWORK, Simulated, lines

long = pytest.mark.long


@pytest.fixture(autouse=True)
def new_process():
    with fresh_reports():
        yield


def report_of(seconds: list[float], capsys) -> list[str]:
    """Return the summary and the advice for steps of one second, on hosts with these compute times and two ranks."""
    times = [
        HostTime(f"gpu-{host}", [2 * host + rank], own - 0.01 * rank)
        for host, own in enumerate(seconds)
        for rank in range(2)
    ]
    run = Simulated(network=replace(NETWORK, hosts=len(seconds), published=lambda: times))
    run.train(50, compute=seconds[0], wait=1 - seconds[0])
    return lines(capsys)[1:]


def test_the_slow_host_is_named_and_the_network_is_not_blamed(capsys) -> None:
    summary, advice = report_of([0.4, 0.98, 0.5], capsys)
    assert (
        "  1 s per step; waited for decent-opt's messages 60% of the time\n"
        "  gpu-1 [ranks 2-3] sets the pace\n"
        "  compute per step: 980 ms on gpu-1 [ranks 2-3]; 500 ms on gpu-2 [ranks 4-5]; 400 ms on gpu-0 [ranks 0-1]\n"
    ) in summary
    assert "bit/s" not in summary and "accumulation" not in advice
    assert advice.startswith("advice: check the GPUs, the data loading and other programs on gpu-1 [ranks 2-3];")


@pytest.mark.parametrize(("seconds", "is_faster"), [([0.4, 0.98], True), ([0.6, 0.98], False), ([0.7] * 7 + [1], True)])
def test_leaving_a_host_out_is_advised_only_if_the_others_would_train_faster(seconds, is_faster, capsys) -> None:
    assert ("other ranks alone" in report_of(seconds, capsys)[1]) == is_faster


def test_rank_0_names_its_own_host(capsys) -> None:
    assert "gpu-0 [ranks 0-1] sets the pace" in report_of([0.99, 0.5], capsys)[0]


def test_a_large_cluster_gets_short_lists(capsys) -> None:
    summary, advice = report_of([0.3] + [0.9] * 499, capsys)
    assert "gpu-4 [ranks 8-9] and 495 more set the pace" in summary
    assert "900 ms on gpu-3 [ranks 6-7]; 496 more in between; 300 ms on gpu-0 [ranks 0-1]\n" in summary
    assert len(summary + advice) < 800


@pytest.mark.parametrize(("seconds", "share"), [([0.6, 0.7], "30%"), ([0.1, 0.4], "60%"), ([0.85, 0.99], None)])
def test_a_host_is_not_blamed_for_a_small_lag_or_for_the_network(seconds, share, capsys) -> None:
    summary, *advice = report_of(seconds, capsys)
    assert "the pace" not in summary
    expected = [] if share is None else [f"advice: every host waits at least {share} of the time"]
    assert [sentence.partition(";")[0] for sentence in advice] == expected


def test_the_network_is_not_blamed_if_the_hosts_times_are_unknown(capsys) -> None:
    Simulated(network=replace(NETWORK, published=lambda: [])).train(50, compute=0.4, wait=0.6)
    _, summary, advice = lines(capsys)
    assert "network" not in summary and "bit/s" not in summary
    assert advice.startswith("advice: steps wait 60% of the time; unless another host is slower than this one, ")


def published_times(rank: int) -> list[list[float]]:
    found = []
    with closing(connect()) as transport:
        network = survey(transport, None)
        for turn in range(2):
            if rank == turn:
                network.publish(1.0 + rank)
                network.published()  # The store answers a client's requests in order.
            transport.gather(None)
            found.append([host.seconds for host in network.published()])
            transport.gather(None)
    return found


def test_reading_does_not_wait_for_a_rank_that_has_published_nothing(ranks) -> None:
    assert ranks.run(published_times, 2) == [[[], [1.0, 2.0]]] * 2


def calls_of_a_silent_store(rank: int) -> int:
    with closing(connect()) as transport:
        network = survey(transport, None)
        is_back = threading.Event()
        with mock.patch.object(dist.distributed_c10d, "_get_default_store") as get_store:
            get_store.return_value.set.side_effect = lambda *_: is_back.wait(60)
            for _ in range(3):
                network.publish(1.0)
                assert network.published() == []
            is_back.set()
        while not network.published():
            network.publish(1.0)
        transport.gather(None)
    return get_store.call_count


def test_a_store_that_does_not_answer_delays_only_one_step(ranks) -> None:
    assert ranks.run(calls_of_a_silent_store, 2) == [1, 1]


@pytest.mark.parametrize(
    ("method", "engine", "hosts", "slow_rank"),
    [
        ("allreduce", "ddp", (1, 1), 1),
        pytest.param("allreduce", "ddp", (2, 2), 3, marks=long),
        pytest.param("allreduce", "two-models", (1, 1), 0, marks=long),
        pytest.param("allreduce", "fsdp2", (1, 2), 2, marks=long),
        pytest.param("sparse", "fsdp2", (1, 1, 1), 1, marks=long),
        pytest.param("cpd", "ddp", (1, 1, 1), 2, marks=long),
        pytest.param("cpd", "ddp", (2, 2), 3, marks=long),
        pytest.param("cpd", "fsdp2", (2, 2), 3, marks=long),
    ],
    ids=str,
)
def test_the_command_names_the_host_of_a_sleeping_rank(method, engine, hosts, slow_rank, tmp_path, request) -> None:
    is_long = request.node.get_closest_marker("long") is not None
    seconds = 0.2 if is_long else 0.08  # far more than the tiny model and a busy machine take
    options = ["--config", method, "--metrics", str(tmp_path / "metrics")]
    script = Path(__file__).with_name("slow_rank.py")
    output = launch(script, tmp_path, [engine, str(slow_rank), str(seconds)], options, hosts, fork=not is_long).output
    node = [host for host, size in enumerate(hosts) for _ in range(size)][slow_rank]
    name = f"{socket.gethostname()} (node {node})"
    ranks = list(range(sum(hosts[:node]), sum(hosts[: node + 1])))
    named = re.findall(r"\n  (.*) \[ranks? (\d).*\] sets the pace\n  compute per step: ", output)
    assert named == [(name, str(ranks[0]))] * 2, output  # The script destroys its process group before the second.
    assert f"advice: check the GPUs, the data loading and other programs on {name}" in output
    assert "more gradient accumulation" not in output

    events = map(json.loads, (tmp_path / "metrics").read_text("utf-8").splitlines())
    slowest, *others = next(event["hosts"] for event in events if event["event"] == "summary")
    assert (slowest["name"], slowest["ranks"], len(others)) == (name, ranks, len(hosts) - 1)
    assert slowest["seconds"] > 0.9 * seconds  # Some of its waits may overlap with the sleep.
