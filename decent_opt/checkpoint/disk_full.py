"""Make a failed write an error on all ranks, and tell a full disk from other causes."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterator
from pathlib import Path

from decent_opt.communication import Transport, gather_results

# torch does not always report why a write failed, so a disk with less room than this counts as full.
_MIN_FREE_BYTES = 2**20
_MIN_FREE_INODES = 8


class DiskFullError(OSError):
    """Raised on every rank when the disk of any rank is full."""


def write_together[Item](transport: Transport, folder: Path, write: Callable[[], Item]) -> list[Item]:
    """Return each rank's result of a function that writes to `folder` without communication. Collective.

    Raises:
        DiskFullError: On every rank, if any disk is full. Other errors reach all ranks as in `gather_results`.
    """

    def attempt() -> list[Item]:
        try:
            return [write()]
        except Exception as error:
            if not is_full(error, folder):
                raise
            return []

    results = gather_results(transport, attempt)
    raise_if_full([not result for result in results], folder)
    return [result for (result,) in results]


def raise_if_full(is_full_by_rank: list[bool], folder: Path) -> None:
    """Raise `DiskFullError` for the first rank whose disk is full, if there is one."""
    if any(is_full_by_rank):
        raise DiskFullError(errno.ENOSPC, f"No space left on device (rank {is_full_by_rank.index(True)})", str(folder))


def is_full(error: BaseException, folder: Path) -> bool:
    """Return whether `error`, raised while writing to `folder`, was caused by a lack of disk space or of inodes."""
    for cause in _causes(error):
        if getattr(cause, "errno", None) in (errno.ENOSPC, errno.EDQUOT) or "No space left" in str(cause):
            return True
    disk = os.statvfs(next(path for path in (folder, *folder.absolute().parents) if os.path.exists(path)))
    lacks_inodes = disk.f_files > 0 and disk.f_favail < _MIN_FREE_INODES  # Some file systems do not count them.
    return lacks_inodes or disk.f_bavail * disk.f_frsize < _MIN_FREE_BYTES


def _causes(error: BaseException) -> Iterator[BaseException]:
    """Yield the error and all of its causes, including those that torch stores in `failures`."""
    stack: list[BaseException | None] = [error]
    while stack:
        if (current := stack.pop()) is not None:
            yield current
            stack += [current.__cause__, current.__context__]
            stack += [failure for failure, _ in getattr(current, "failures", {}).values()]
