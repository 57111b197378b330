"""The time that this process spends outside its steps: until the first one has ended, and in saving checkpoints."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

import psutil

from decent_opt.monitoring.process import process
from decent_opt.monitoring.wording import describe_saves

# Saves get advice once they have taken this long in total, and this share of the time since the first step.
_COSTLY_SECONDS = 60.0
_COSTLY_SHARE = 0.05


def note_step() -> None:
    """Record the time if this is the end of the process's first step."""
    if process.first_step_time is None:
        process.first_step_time = time.monotonic()
        process.start_seconds = _process_age()


def note_full_state_dict() -> None:
    """Record that checkpoints gather FSDP2's shards."""
    process.saves_full_state = True


@contextmanager
def timed_save(count: int = 1) -> Iterator[None]:
    """Time a block or a decorated function as a save, unless it is part of another one.

    Args:
        count: 0 for work that only prepares a save.
    """
    if process.is_saving:
        yield
        return
    start = time.monotonic()
    process.is_saving = True
    try:
        yield
    finally:
        process.is_saving = False
    process.saves += count
    process.save_seconds += time.monotonic() - start
    if count:
        _advise_if_costly()


def _advise_if_costly() -> None:
    report = process.leader
    if report is None or process.first_step_time is None or process.has_save_advice:
        return
    if process.save_seconds < max(_COSTLY_SECONDS, _COSTLY_SHARE * (time.monotonic() - process.first_step_time)):
        return
    process.has_save_advice = True
    remedy = "save less often, or to each host's own disk if the folder is on shared storage"
    if process.saves_full_state and report.is_sharded:
        remedy = "FULL_STATE_DICT gathers all shards across hosts, so set FSDP's state_dict_type to SHARDED_STATE_DICT"
    report.note(f"advice: {describe_saves(process.saves, process.save_seconds)}; {remedy}")


def _process_age() -> float:
    """Return the seconds since this process started, to within one. It may have loaded its model before our import."""
    return float(time.time() - psutil.Process().create_time())
