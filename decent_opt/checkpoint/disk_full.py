"""Detect a full disk while saving, so that all ranks can abandon the checkpoint and continue training."""

from __future__ import annotations

import errno
import logging
import shutil
from collections.abc import Iterator
from pathlib import Path

logger = logging.getLogger(__name__)

# torch does not always report why a write failed, so a disk with fewer free bytes than this counts as full.
_MIN_FREE_BYTES = 2**20


def is_full(error: BaseException, folder: Path) -> bool:
    """Return whether `error`, raised while writing to `folder`, was caused by a lack of disk space."""
    for cause in _causes(error):
        if getattr(cause, "errno", None) in (errno.ENOSPC, errno.EDQUOT) or "No space left" in str(cause):
            return True
    existing = next(path for path in (folder, *folder.absolute().parents) if path.exists())
    return shutil.disk_usage(existing).free < _MIN_FREE_BYTES


def say_not_saved(folder: Path) -> None:
    """Log a warning that the checkpoint was not saved and that training continues."""
    logger.warning(
        "%s was not saved because the disk is full. Training continues, and earlier checkpoints are kept.", folder
    )


def _causes(error: BaseException) -> Iterator[BaseException]:
    """Yield the error and all of its causes, including those that torch stores in `failures`."""
    stack: list[BaseException | None] = [error]
    while stack:
        if (current := stack.pop()) is not None:
            yield current
            stack += [current.__cause__, current.__context__]
            stack += [failure for failure, _ in getattr(current, "failures", {}).values()]
