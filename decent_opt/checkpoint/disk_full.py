"""Make a failed write an error on all ranks, and tell a full disk from other causes."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterator
from pathlib import Path

from torch.distributed.checkpoint.api import CheckpointException

from decent_opt.checkpoint.storage import reason
from decent_opt.communication import Transport

# torch does not always report why a write failed, so a disk with less room than this counts as full.
_MIN_FREE_BYTES = 2**20
_MIN_FREE_INODES = 8


class DiskFullError(OSError):
    """Raised on every rank when the disk of any rank is full."""


def write_together[Item](transport: Transport, folder: Path, write: Callable[[], Item]) -> list[Item]:
    """Return each rank's result of a function that writes to `folder` without communication. Collective.

    Raises:
        DiskFullError: On every rank, if any disk is full. After another error, the other ranks raise `OSError`.
    """
    try:
        result = write()
    except (Exception, CheckpointException) as error:  # The latter does not derive from Exception.
        share_outcome(transport, folder, error, None)
        raise
    return share_outcome(transport, folder, None, result)


def share_outcome[Item](transport: Transport, folder: Path, failure: BaseException | None, result: Item) -> list[Item]:
    """Return each rank's result, or raise as `write_together` does if any has a failure. Collective."""
    own = None if failure is None else (is_full(failure, folder), reason(failure))
    answers = transport.gather((own, result))
    failures = {rank: report for rank, (report, _) in enumerate(answers) if report is not None}
    if full := [rank for rank, (lacks_room, _) in failures.items() if lacks_room]:
        raise DiskFullError(errno.ENOSPC, f"No space left on device (rank {full[0]})", str(folder)) from failure
    if isinstance(failure, Exception):
        raise failure
    for rank, (_, why) in failures.items():
        raise OSError(f"{folder} was not saved, because rank {rank} has failed: {why}") from failure
    return [result for _, result in answers]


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
