"""What tests read from the emulated GPU: the checker's findings, and the work that the device was given."""

from __future__ import annotations

import os
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from emulated_gpu.activation import is_active
from emulated_gpu.build import native


@dataclass
class Counts:
    """The work in a span of code.

    Attributes:
        launches: Kernels and copies. A foreach operation counts once, and so does a batch of NCCL's sends and receives.
        syncs: How often the host has waited for the device, by call and Python frames. Waiting for an event that is
            known to be complete does not count.
    """

    launches: int = 0
    syncs: Counter[str] = field(default_factory=Counter)
    bytes_to_device: int = 0
    bytes_to_host: int = 0


def take_findings() -> list[str]:
    """Return the distinct findings of all processes that share this one's `EMULATED_GPU_LOG`, and clear the log."""
    log = Path(os.environ["EMULATED_GPU_LOG"])
    findings = log.read_text("utf-8").splitlines()
    log.write_text("")
    return list(dict.fromkeys(findings))


@contextmanager
def counted(all_threads: bool = False) -> Iterator[Counts]:
    """Yield counts that are filled in at the end of the block. Without the emulated GPU, they stay zero.

    Args:
        all_threads: Whether to include other threads, such as autograd's, which runs the backward pass and its hooks.
    """
    counts = Counts()
    before = _totals(all_threads)
    yield counts
    added = _totals(all_threads) - before
    counts.launches = added.pop("launches", 0)
    counts.bytes_to_device = added.pop("bytes to the device", 0)
    counts.bytes_to_host = added.pop("bytes to the host", 0)
    counts.syncs.update({name.removeprefix("sync: "): number for name, number in added.items()})


def _totals(all_threads: bool) -> Counter[str]:
    by_thread = native().counts() if is_active() else {}
    selected = by_thread.values() if all_threads else [by_thread.get(threading.get_native_id(), {})]
    return sum(map(Counter, selected), Counter())
