"""Memory for the simulated GPU: virtual addresses that cost nothing until written. Linux only."""

from __future__ import annotations

import mmap
import threading
import weakref
from collections import defaultdict
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

_SIZE = 2**40
_ALIGNMENT = 512  # as in CUDA's caching allocator
_MAP_NORESERVE = getattr(mmap, "MAP_NORESERVE", 0x4000)  # Linux's value; Python has the name since 3.13


@dataclass
class _Pool:
    """The blocks that one thread or stream has allocated."""

    free: defaultdict[int, list[int]] = field(default_factory=lambda: defaultdict(list))  # offsets by size
    live: int = 0
    peak: int = 0

    def release(self, offset: int, nbytes: int) -> None:
        self.live -= nbytes
        self.free[nbytes].append(offset)


class Arena:
    """Allocates CPU tensors without touching their memory, and recognizes them by their addresses.

    Freed blocks are reused, as on a GPU, because the package caches tables of addresses. Each thread has its own pool,
    so that addresses and peaks do not depend on how the threads interleave.

    Args:
        pool_key: Returns what selects the pool, if that is not the thread.
    """

    def __init__(self, pool_key: Callable[[], Hashable] = threading.get_ident) -> None:
        self._pool_key = pool_key
        self._memory = mmap.mmap(-1, _SIZE, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _MAP_NORESERVE)
        start = torch.frombuffer(self._memory, dtype=torch.uint8, count=1).data_ptr()
        self.addresses = range(start, start + _SIZE)
        self._used = 0
        self._lock = threading.Lock()
        self._pools = defaultdict[Hashable, _Pool](_Pool)

    def zeros(self, shape: Sequence[int], strides: Sequence[int], dtype: torch.dtype) -> Tensor:
        """Return a tensor of zeros. Its block is freed with its last view."""
        extent = 1 + sum((size - 1) * stride for size, stride in zip(shape, strides, strict=True) if size)
        nbytes = -(-extent * dtype.itemsize // _ALIGNMENT) * _ALIGNMENT
        pool = self._pools[self._pool_key()]
        offset = pool.free[nbytes].pop() if pool.free[nbytes] else self._extend(nbytes)
        pool.live += nbytes
        pool.peak = max(pool.peak, pool.live)
        block = memoryview(self._memory)[offset : offset + nbytes]
        if nbytes <= 4 * mmap.PAGESIZE:
            block[:] = bytes(nbytes)
        else:
            self._memory.madvise(mmap.MADV_DONTNEED, offset, nbytes)  # its pages read as zeros again
        weakref.finalize(block, pool.release, offset, nbytes).atexit = False
        return torch.frombuffer(block, dtype=dtype, count=extent).as_strided(shape, strides)

    @property
    def live(self) -> int:
        """The bytes that are allocated now."""
        return sum(pool.live for pool in self._pools.values())

    @property
    def peak(self) -> int:
        """The sum of the pools' peaks in bytes since `take_peak`."""
        return sum(pool.peak for pool in self._pools.values())

    def take_peak(self) -> int:
        """Return `peak`, and reset it."""
        total = self.peak
        for pool in self._pools.values():
            pool.peak = pool.live
        return total

    def _extend(self, nbytes: int) -> int:
        with self._lock:
            offset = self._used
            self._used += -(-nbytes // mmap.PAGESIZE) * mmap.PAGESIZE
            return offset
