"""Runs in which the test decides what the launcher measures."""

import os
from contextlib import contextmanager
from types import SimpleNamespace
from unittest import mock

from decent_opt.communication import bandwidth_test
from decent_opt.launcher import comparison, fast_network
from tests.integrations.engine_scripts import launched

# Steps 3 and 4 are timed, 7 to 10 are plain, and 8 and 9 are timed.
SCHEDULE = {"STRICT_STEPS": 1, "UNTIMED_STEPS": 3, "TIMED_STEPS": 2}
STEPS = 11
RESUMES = [True] * 6 + [False] * 4 + [True]  # whether each step is compressed


@contextmanager
def comparing(driver, lossless=True, options=None, flag="1", **schedule):
    """Yield a run with `--compare`, what it prints, and its clock, which only the test advances."""
    clock = SimpleNamespace(now=0.0)
    time = SimpleNamespace(perf_counter=lambda: clock.now)
    with (
        mock.patch.dict(os.environ, DECENT_OPT_COMPARE=flag),
        mock.patch.multiple(comparison, time=time, **SCHEDULE | schedule),
        launched(driver, **(options or ({"lossless": True} if lossless else {}))) as (run, output),
    ):
        yield run, output, clock


@contextmanager
def network(bits_per_gpu):
    """Pretend that gloo is NCCL, and that this rank's all-gathers have this speed."""
    time_all_gather = bandwidth_test._time_all_gather

    def timed(link, nbytes, device):
        time_all_gather(link, nbytes, device)
        return float(nbytes > bandwidth_test._LATENCY_BYTES), 1 / bits_per_gpu  # no latency, and one size suffices

    with (
        mock.patch.object(fast_network, "_uses_nccl", return_value=True),
        mock.patch.object(bandwidth_test, "_time_all_gather", timed),
    ):
        yield
