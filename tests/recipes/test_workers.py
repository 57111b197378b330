"""Recipe startup and shutdown: one rank per host runs first, failures reach all ranks, and all exit together."""

from __future__ import annotations

import os
import time
from pathlib import Path
from unittest import mock

import pytest

from decent_opt.errors import ConfigError
from decent_opt.recipes.support.workers import one_first
from decent_opt.testing import RankPool
from tests.helpers.ports import reserve_port
from tests.recipes.launching import run


def enter(rank: int, machines: int, failing: int) -> tuple[float, str]:
    """When the block was entered, and how it ended; the ranks are spread over so many machines."""
    entered = 0.0
    with mock.patch.dict(os.environ, LOCAL_RANK=str(rank // machines)):
        try:
            with one_first():
                entered = time.monotonic()
                if rank == failing:
                    raise ConfigError("data: no file")
                if rank < machines:
                    time.sleep(0.05)  # a cache is filled
        except ConfigError as error:
            return entered, str(error)
    return entered, ""


def test_one_rank_per_host_runs_first(ranks: RankPool) -> None:
    times = [entered for entered, _ in ranks.run(enter, 4, (2, -1))]
    assert max(times[:2]) + 0.05 <= min(times[2:])


@pytest.mark.parametrize("failing", [0, 3])
def test_failure_on_one_rank_stops_all(failing: int, ranks: RankPool) -> None:
    for rank, (_, reason) in enumerate(ranks.run(enter, 4, (2, failing))):
        assert reason == ("data: no file" if rank == failing else f"rank {failing} failed: data: no file")


@pytest.mark.long
def test_exit_waits_for_saves_and_threads(tmp_path: Path) -> None:
    """Else the second worker aborts, and torchrun ends the first before it has saved."""
    script = str(Path(__file__).with_name("shutdown_run.py"))
    assert run(["torchrun", "--nproc-per-node=2", f"--master-port={reserve_port()}", script], tmp_path) == "saved\n"
