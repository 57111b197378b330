"""The warning about a long wait: who gives it, how often, and what it names."""

from __future__ import annotations

import os
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from decent_opt.communication import stalls
from decent_opt.communication.stalls import Wait, Watcher, locate, sign, warning
from tests.communication.stalled_job import WARN_AFTER
from tests.helpers.ports import reserve_port

pytestmark = pytest.mark.timeout(240)

HOST = socket.gethostname()
JOB = Path(__file__).with_name("stalled_job.py")


@contextmanager
def job(scenario: str, size: int, folder: Path) -> Iterator[list[subprocess.Popen[bytes]]]:
    """Start the ranks, and wait for their end after the block."""
    environment = os.environ | {"PYTHONPATH": str(JOB.parents[2]), "GLOO_SOCKET_IFNAME": "lo"}
    port = reserve_port()
    ranks = []
    try:
        for rank in range(size):
            with (folder / str(rank)).open("w", encoding="utf-8") as log:
                words = [sys.executable, JOB, scenario, str(rank), str(size), str(port)]
                ranks.append(subprocess.Popen(words, env=environment, stderr=log))
        yield ranks
        assert [rank.wait(180) for rank in ranks] == [0] * size, (folder / "0").read_text("utf-8")
    finally:
        for process in ranks:
            process.kill()
            process.wait()


def said(folder: Path, rank: int) -> list[str]:
    return [line for line in (folder / str(rank)).read_text("utf-8").splitlines() if line.startswith("decent-opt: ")]


def wait_until(condition: Callable[[], object], seconds: float = 180) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def test_one_rank_repeatedly_names_the_frozen_one(tmp_path: Path) -> None:
    with job("frozen", 3, tmp_path) as ranks:
        wait_until(lambda: len(said(tmp_path, 0)) >= 2)
        ranks[2].send_signal(signal.SIGCONT)
    *_, second, end = said(tmp_path, 0)
    # Rank 0 itself waits for rank 1.
    assert f"for weights. Missing: rank 2 on {HOST} (node 1). The wait fails" in second
    waited, left, timeout = map(int, re.findall(r"(\d+) s\b", second))
    assert waited >= 2 * WARN_AFTER and timeout == 120 and abs(waited + left - timeout) <= 1
    assert "py-spy" in second
    assert end.startswith("decent-opt: rank 0 no longer waits for weights")
    assert said(tmp_path, 1) == []


def test_a_frozen_store_is_named_by_one_rank_per_host(tmp_path: Path) -> None:
    with job("frozen_store", 4, tmp_path) as ranks:
        wait_until(lambda: len(said(tmp_path, 1)) >= 2 and len(said(tmp_path, 2)) >= 2)
        assert said(tmp_path, 3) == []
        ranks[0].send_signal(signal.SIGCONT)
    assert f"rank 3 on {HOST} (node 1), but the job's store on 127.0.0.1 does not answer" in said(tmp_path, 2)[0]


@pytest.mark.long
def test_repeated_evaluations_are_reported_once(tmp_path: Path) -> None:
    with job("evaluates", 2, tmp_path):
        pass
    first, end = said(tmp_path, 1)
    assert f"for gradients. Missing: rank 0 on {HOST} (node 0)." in first
    assert "Similar waits are now reported only after" in end


@pytest.mark.long
@pytest.mark.parametrize(
    ("scenario", "expected"),
    [
        ("late", r"for start-up\. Missing: rank 1\. .*the timeout is 300 s"),
        ("reads_gradient", r"to access their gradients\. Missing: rank 1 .*the timeout is 60 s.*micro_batches=1"),
    ],
)
def test_the_deadline_and_the_remedy_are_those_of_the_wait(tmp_path: Path, scenario: str, expected: str) -> None:
    with job(scenario, 2, tmp_path):
        pass
    assert re.search(expected, said(tmp_path, 0)[0])


@pytest.fixture
def hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stalls, "_hosts", {rank: f"node{rank // 8}" for rank in range(512)})
    monkeypatch.setattr(stalls, "_monitor", stalls._Monitor())


@pytest.mark.usefixtures("hosts")
def test_a_large_job_gives_one_short_warning() -> None:
    store = dist.HashStore()
    waiting = set(range(512)) - {3, *range(16, 24)}
    waits = [Wait(Watcher(rank, range(512), 30, store), "gradients", [0], 600, began=0, renewed=0) for rank in waiting]
    (line,) = filter(None, (warning(wait, waiting, 30) for wait in waits))
    assert "Missing: ranks 16-23 on node2 and rank 3 on node0. The wait fails within 570 s" in line
    assert "All other ranks are waiting too" in str(warning(waits[0], range(512), 30))
    assert locate(range(1, 512)).endswith("ranks 24-31 on node3 and 487 more on other hosts")


def test_a_rank_that_stops_signing_is_missing_and_the_list_stays_short() -> None:
    store = dist.HashStore()
    for _ in range(50):
        found = [sign(store, rank) for rank in range(3)]
    assert found == [{0, 1, 2}] * 3
    for _ in range(3):
        found = [sign(store, rank) for rank in range(2)]
    assert found == [{0, 1}] * 2
    assert len(store.get(stalls._KEY).split()) < 30


@pytest.mark.usefixtures("hosts")
def test_a_transfer_that_only_the_gpu_waits_for_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    callers = set()
    finished = threading.Event()

    def query() -> bool:
        callers.add(threading.current_thread())
        return finished.is_set()

    with mock.patch.object(torch, "cuda") as cuda:
        cuda.is_current_stream_capturing.return_value = False
        cuda.Event.return_value = mock.Mock(["record"], query=query)
        watcher = Watcher(0, [0, 8], WARN_AFTER, dist.HashStore())
        for awaited in ("weights", "gradients"):
            watcher.watch_stream(torch.device("cuda", 0), awaited, [8], 600)
        wait_until(lambda: caplog.messages, 60)
        finished.set()
        wait_until(lambda: "no longer waits" in caplog.text, 20)
    assert re.match(r"decent-opt: the GPU of rank 0 has waited \d+ s for gradients", caplog.messages[0])
    assert "Missing: rank 8 on node1. NCCL's watchdog ends the job within" in caplog.messages[0]
    assert threading.current_thread() not in callers
