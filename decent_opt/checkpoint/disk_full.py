"""A disk that is full: the checkpoint at hand is given up, on all ranks, and training goes on."""

from __future__ import annotations

import errno
import logging
import shutil
from collections.abc import Iterator
from pathlib import Path

logger = logging.getLogger(__name__)

_LEAST = 2**20  # bytes that a file system still has when torch could not write and does not say why


def is_full(error: BaseException, folder: Path) -> bool:
    """Was it for want of room that something could not be written into a folder?"""
    for cause in _causes(error):
        if getattr(cause, "errno", None) in (errno.ENOSPC, errno.EDQUOT) or "No space left" in str(cause):
            return True
    there = next(place for place in (folder, *folder.absolute().parents) if place.exists())
    return shutil.disk_usage(there).free < _LEAST


def say_not_saved(folder: Path) -> None:
    """One sentence, after which training goes on."""
    logger.warning(
        "%s is not saved, because the disk is full; training goes on, and the checkpoints before it stay", folder
    )


def _causes(error: BaseException) -> Iterator[BaseException]:
    """The error, and those that it came from; torch keeps them in `failures`."""
    waiting: list[BaseException | None] = [error]
    while waiting:
        if (one := waiting.pop()) is not None:
            yield one
            waiting += [one.__cause__, one.__context__]
            waiting += [failure for failure, _ in getattr(one, "failures", {}).values()]
