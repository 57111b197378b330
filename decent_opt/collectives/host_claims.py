"""The host memory that the pools of several processes have taken, for processes that share no process group.

Each pool keeps its numbers in a file of a common folder, and holds a lock on it. The kernel releases the lock however
the process ends, so a file without one counts for nothing.
"""

from __future__ import annotations

import fcntl
import os
import struct
import tempfile
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

_FORMAT = struct.Struct("qq")


class Claimed(NamedTuple):
    """Bytes that are in use, and bytes that a framework will allocate later."""

    used: int = 0
    reserved: int = 0


@dataclass
class _Process:
    folder: Path | None = None


_process = _Process()


def share_through(folder: Path) -> None:
    """Make the later pools of this process share one budget with those of all processes that name this folder."""
    _process.folder = folder


def open_claim() -> Claim | None:
    """Return a new pool's claim, or None if this process shares its budget with no other, or cannot reach them."""
    if _process.folder is not None:
        with suppress(OSError):
            return Claim(_process.folder)
    return None


class Claim:
    """One pool's file, which is deleted with this object."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(exist_ok=True)
        self._file = tempfile.NamedTemporaryFile(dir=folder, buffering=0)  # noqa: SIM115
        self._path = Path(self._file.name)
        fcntl.flock(self._file, fcntl.LOCK_EX)

    def publish(self, claimed: Claimed) -> None:
        """Replace this pool's numbers."""
        os.pwrite(self._file.fileno(), _FORMAT.pack(*claimed), 0)

    def others(self) -> Claimed:
        """Return the sum over all other pools, including those of this process."""
        claims = [_read(path) for path in self._path.parent.glob("*") if path != self._path]
        return Claimed(sum(claim.used for claim in claims), sum(claim.reserved for claim in claims))


def _read(path: Path) -> Claimed:
    with suppress(FileNotFoundError, struct.error), path.open("rb") as file:  # It is just being deleted or created.
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return Claimed(*_FORMAT.unpack(file.read()))
    return Claimed()
