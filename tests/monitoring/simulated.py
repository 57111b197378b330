"""A rank whose steps take simulated time, and the lines that its report prints."""

from __future__ import annotations

from dataclasses import replace

import pytest

from decent_opt.monitoring import Monitor, RoundRecord
from decent_opt.monitoring.description import Method, Network
from decent_opt.monitoring.engine_info import DDP
from decent_opt.monitoring.pace import HostTime
from decent_opt.monitoring.report import RunReport
from tests.helpers.reports import messages

NETWORK = Network(workers=2, hosts=2, prints=True)
ALLREDUCE = Method("allreduce", 4)
ONEBIT = Method("onebit", 1)


class Simulated:
    """A rank that sends 1 MB per step in place of 8 MB, on a clock that only its steps advance."""

    def __init__(self, method: Method = ALLREDUCE, network: Network = NETWORK) -> None:
        self.now = 0.0
        self.host_seconds = 0.0
        self.method = method
        self.monitor = Monitor()
        self.report = self.monitor.report = RunReport(lambda: self.now)
        self.report.info = DDP
        if network.published is list:
            network = replace(network, published=self._equal_hosts)
        self.report.connect(network)

    def _equal_hosts(self) -> list[HostTime]:
        return [HostTime(f"gpu-{host}", [host], self.report.compute_seconds) for host in range(2)]

    def train(self, steps: int, compute: float, wait: float, overlapped: float = 0.0, is_steady: bool = True) -> None:
        record = RoundRecord("gradient", 0, -1, {1: 10**6}, {}, 8 * 10**6, 0.0, {1: wait})
        for _ in range(steps):
            self.now += compute + wait
            self.monitor.emit(replace(record, overlapped_seconds=overlapped, host_seconds=self.host_seconds))
            self.report.end_step(lambda: self.method, is_steady)


def lines(capsys: pytest.CaptureFixture[str]) -> list[str]:
    printed = capsys.readouterr()
    assert not printed.out
    found = messages(printed.err)
    assert "".join(f"{message}\n" for message in found) == printed.err
    return [message.removeprefix("decent-opt: ") for message in found]
