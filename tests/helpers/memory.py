"""Measure the peak of resident memory reproducibly."""

import ctypes
import platform
import resource

_M_MMAP_THRESHOLD = -3


def return_freed_memory() -> None:
    """Make glibc unmap large blocks when they are freed.

    By default it raises its threshold up to 32 MB and keeps such blocks, so peaks differ between runs by that much.
    """
    if platform.libc_ver()[0] == "glibc":
        ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, 2**17)


def peak_mb() -> float:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e6
