"""Memory for the weight cache and the held gradients: pinned host memory by default, within a budget per rank.

Under Ray, a host may also run the ranks of other roles, such as a critic's. All of them together then stay within the
budget that the ranks of one role would have (`host_claims.py`).

On a GPU that shares the host's memory, the buffers are on the GPU and count against the host's budget. By default, that
budget is zero until training has reached its peak (`integrated_gpu.py`).
"""

from __future__ import annotations

import logging
import mmap
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from weakref import WeakSet

import torch
from torch import Tensor

from decent_opt._pinned import pinned_slab
from decent_opt.collectives.host_claims import Claimed, open_claim
from decent_opt.collectives.integrated_gpu import FirstSteps, bytes_left_at_peak, integrated_gpu
from decent_opt.communication.hosts import host_name
from decent_opt.config import DecentConfig

logger = logging.getLogger(__name__)

_SHARE = 0.5  # of the available host memory. The rest is for data loaders, checkpoints and the page cache.
_SLAB_BYTES = 2**28
_MAPPED_FROM_BYTES = 2**16  # Smaller buffers would waste too much of their last page.
_ALIGNMENT = 16

pools: WeakSet[MemoryPool] = WeakSet()  # The models of a process share its budget.


class MemoryPool:
    """Allocates the lasting buffers of one model.

    Args:
        reserved_bytes: Host memory that this rank's framework will allocate later, such as offloaded optimizer state.
        warns: Whether to warn if a buffer does not fit. Otherwise the caller raises.
        can_wait: Whether the caller can train without its buffers until the peak on an integrated GPU is known.

    Attributes:
        ranks_on_host: The number of ranks that share the host's budget.
        nbytes: The memory in use.
        device: Where that memory is.
        is_exhausted: Whether a buffer did not fit the budget.
        integrated_gpu: This process's GPU, if it shares the host's memory.
    """

    def __init__(
        self, config: DecentConfig, reserved_bytes: int = 0, warns: bool = True, can_wait: bool = True
    ) -> None:
        self._warns = warns
        self.config = config
        self.reserved_bytes = reserved_bytes
        self.ranks_on_host = int(os.environ.get("LOCAL_WORLD_SIZE") or 1)
        self.nbytes = 0
        self.device = torch.device("cpu")
        self.is_exhausted = False
        self._slab: Tensor | None = None  # the unused end of the latest allocation for a GPU's values
        self.integrated_gpu = integrated_gpu()
        waits = can_wait and self.integrated_gpu is not None and config.cache_gb is None
        self._first_steps = FirstSteps() if waits else None
        self._claim = open_claim()
        self._measure()
        self._publish(0)
        pools.add(self)

    @property
    def is_waiting(self) -> bool:
        """Whether the budget is not known yet, so that a buffer which is refused now may fit later."""
        return self._first_steps is not None

    def note_pass(self) -> None:
        """Note a pass of the model, and end the wait if training has reached its peak."""
        if self._first_steps is None:
            return
        self._first_steps.note_pass()
        if self._first_steps.are_over:
            self._first_steps = None
            self._measure()

    @torch.inference_mode(False)  # The first all-gather is often that of a validation pass.
    def allocate(self, numel: int, dtype: torch.dtype, device: torch.device) -> Tensor | None:
        """Return an uninitialized buffer for values that are used on `device`, or None if it exceeds the budget."""
        if self.is_waiting:
            return None
        nbytes = numel * dtype.itemsize
        if self.config.cache_device == "gpu" or (self.config.cache_device is None and self.integrated_gpu):
            self.device = device
        if device.type in ("cpu", self.device.type):
            return _unpinned(numel, dtype, device) if self._charge(nbytes) else None
        if self._slab is None or len(self._slab) < nbytes:
            # torch rounds pinned allocations up to a power of two, so buffers share slabs of such sizes.
            slab_bytes = 1 << (max(nbytes, min(self.nbytes, _SLAB_BYTES)) - 1).bit_length()
            if not self._charge(slab_bytes):
                return None
            slab = pinned_slab(slab_bytes, spare_bytes=min(slab_bytes, _SLAB_BYTES))
            self._slab = _unpinned(slab_bytes, torch.uint8, self.device) if slab is None else slab
        buffer = self._slab[:nbytes].view(dtype)
        self._slab = self._slab[nbytes + -nbytes % _ALIGNMENT :]
        return buffer

    def release(self, nbytes: int) -> None:
        """Return an unpinned buffer's memory to the budget. The caller drops the buffer."""
        self.nbytes -= nbytes
        self._publish(self.nbytes)

    def clear(self) -> None:
        """Return all memory to the budget. The caller drops its buffers."""
        self.nbytes = 0
        self.reserved_bytes = 0
        self._slab = None
        self._publish(0)

    @property
    def _is_host_memory(self) -> bool:
        return self.device.type == "cpu" or self.integrated_gpu is not None

    def _measure(self) -> None:
        available = available_host_bytes()
        if self.integrated_gpu is not None:
            available = bytes_left_at_peak(self.integrated_gpu, available, self.ranks_on_host)
        # What other models have cached counts as available, because all pools are charged against the budget.
        cached = sum(pool.nbytes for pool in pools if pool._is_host_memory)
        self._available = available + cached * self.ranks_on_host
        self._others = Claimed() if self._claim is None else self._claim.others()
        self._available_to_all = available + self._others.used

    def _charge(self, nbytes: int) -> bool:
        used = sum(pool.nbytes for pool in pools if pool.device == self.device or self.integrated_gpu)
        if used + nbytes > self.budget():
            self._exhaust(self.budget(), "per rank")
            return False
        if not self._fits_host(nbytes):
            self._exhaust(self._host_budget(), "for all processes")
            return False
        self.nbytes += nbytes
        return True

    def _exhaust(self, budget: float, scope: str) -> None:
        if self._warns and not self.is_exhausted and os.environ.get("LOCAL_RANK", "0") == "0":
            logger.warning(
                "decent-opt's weight cache and held gradients exceed their budget of %.3g GB %s on %s, so "
                "the rest crosses the network at every use. Raise cache_gb if there is more memory.",
                max(0.0, budget / 1e9),
                scope,
                host_name(),
            )
        self.is_exhausted = True

    def _fits_host(self, nbytes: int) -> bool:
        """Claim more memory, unless all pools of this host would then exceed their common budget."""
        if self._claim is None or not self._is_host_memory:
            return True
        if self.config.cache_gb is not None:  # The user has divided the memory.
            self._publish(self.nbytes + nbytes)
            return True
        if self.is_exhausted and self._exceeds_host(nbytes):  # Every all-gather asks again, so this reads no files.
            return False
        self._publish(self.nbytes + nbytes)  # before reading, so that two processes cannot take the same bytes
        self._others = self._claim.others()
        if self._exceeds_host(nbytes):
            self._publish(self.nbytes)
            return False
        return True

    def _exceeds_host(self, nbytes: int) -> bool:
        return self._others.used + self.nbytes + nbytes > self._host_budget()

    def _host_budget(self) -> float:
        return _SHARE * (self._available_to_all - self._others.reserved - self.reserved_bytes)

    def _publish(self, used: int) -> None:
        if self._claim is not None:
            self._claim.publish(Claimed(used, self.reserved_bytes))

    def budget(self) -> float:
        """Return the bytes that all pools of this rank may take together."""
        if self.config.cache_gb is not None:
            return self.config.cache_gb * 1e9
        if not self._is_host_memory:
            return float("inf")
        available = min(pool._available for pool in pools)  # A later model may have taken memory for itself.
        return _SHARE * (available / self.ranks_on_host - sum(pool.reserved_bytes for pool in pools))


def _unpinned(numel: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Allocate a buffer that returns to the system when it is dropped. `malloc` may keep even large ones resident."""
    nbytes = numel * dtype.itemsize
    if device.type != "cpu" or nbytes < _MAPPED_FROM_BYTES:
        return torch.empty(numel, dtype=dtype, device=device)
    return torch.frombuffer(mmap.mmap(-1, nbytes, access=mmap.ACCESS_COPY), dtype=dtype)


@torch.inference_mode(False)
def joined(starts: Sequence[int], buffers: Sequence[Tensor]) -> list[tuple[int, Tensor]]:
    """Join buffers that are neighbors both in memory and where they are copied to, so that one copy serves them."""
    runs: list[tuple[int, Tensor]] = []
    for start, buffer in zip(starts, buffers, strict=True):
        if runs:
            first, last = runs[-1]
            shares_slab = last.untyped_storage().data_ptr() == buffer.untyped_storage().data_ptr()
            distances = start - first, buffer.storage_offset() - last.storage_offset()
            if shares_slab and last.dtype == buffer.dtype and distances == (last.numel(), last.numel()):
                runs[-1] = first, last.as_strided([last.numel() + buffer.numel()], [1])
                continue
        runs.append((start, buffer))
    return runs


def available_host_bytes(root: Path = Path("/")) -> int:
    """Return the host memory that is available now, within the limits of this process's cgroups."""
    try:
        available = 1024 * _counters(root / "proc/meminfo")["MemAvailable:"]
    except (OSError, KeyError):  # not Linux
        available = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 2
    with suppress(OSError):
        available = min([available, *_cgroup_headrooms(root)])
    return available


def _cgroup_headrooms(root: Path) -> Iterator[int]:
    """Yield what each limit of each enclosing cgroup still allows. Memory that can be reclaimed counts as free."""
    for line in (root / "proc/self/cgroup").read_text("utf-8").splitlines():
        _, controllers, name = line.split(":", 2)
        path = Path(name.lstrip("/"))
        for level in (path, *path.parents):
            folder = root / "sys/fs/cgroup" / controllers / level
            with suppress(OSError):  # another controller, or a level that the container does not mount
                limits, used = _cgroup_v1(folder) if controllers else _cgroup_v2(folder)
                yield from (max(0, limit - used) for limit in limits if limit is not None)


def _cgroup_v1(folder: Path) -> tuple[list[int | None], int]:
    """Return the limits of a cgroup of version 1, and its memory that cannot be reclaimed."""
    stat = _counters(folder / "memory.stat")
    mapped = _total(stat, "total_rss total_shmem")
    listed = _total(stat, "total_active_anon total_inactive_anon total_unevictable")
    kernel = _number(folder / "memory.kmem.usage_in_bytes") or 0  # Its reclaimable part is not reported.
    # The second limit includes those of the ancestors, which a container cannot see.
    limits = [_number(folder / "memory.limit_in_bytes"), stat.get("hierarchical_memory_limit")]
    return limits, max(mapped, listed) + kernel


def _cgroup_v2(folder: Path) -> tuple[list[int | None], int]:
    """Return the limits of a cgroup of version 2, and its memory that cannot be reclaimed."""
    stat = _counters(folder / "memory.stat")
    mapped = _total(stat, "anon shmem")  # CUDA's pinned memory and /dev/shm are shmem.
    # The kernel's page lists hold the same memory and also locked files, so the two sums must not be added.
    listed = _total(stat, "active_anon inactive_anon unevictable")
    if "kernel" in stat:
        kernel = stat["kernel"] - stat.get("slab_reclaimable", 0)
    else:  # before Linux 5.18
        kernel = _total(stat, "kernel_stack pagetables percpu slab_unreclaimable")
    limits = [_number(folder / "memory.max"), _number(folder / "memory.high")]  # Above the latter, the job stalls.
    return limits, max(mapped, listed) + kernel + _total(stat, "sock hugetlb")


def _total(counters: dict[str, int], names: str) -> int:
    return sum(counters.get(name, 0) for name in names.split())


def _number(file: Path) -> int | None:
    try:
        return int(file.read_text("utf-8"))
    except (OSError, ValueError):  # an older kernel, or a limit of "max"
        return None


def _counters(file: Path) -> dict[str, int]:
    return {name: int(value) for name, value, *_ in map(str.split, file.read_text("utf-8").splitlines())}
