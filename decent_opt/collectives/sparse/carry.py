"""The carry of a sharded model: the sums of the slices that wait, in bfloat16 and by default in host memory.

    1. add the carry to the gradient
    2. store the slices that are not due as the new carry
    3. if one of those is not finite, make the due slice of its matrix NaN, so that its receivers learn of it now

The host knows which slices hold a sum, so nothing is zeroed, and with p = 2 each element crosses PCIe once per step.
Step 1 adds all sums, however they were cut, so p may change between any two steps.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Sequence, Set
from dataclasses import dataclass
from functools import lru_cache

import torch
from torch import Tensor

from decent_opt.collectives.sharded.memory import MemoryPool
from decent_opt.collectives.turns import Turn, is_sliced
from decent_opt.communication import Transport
from decent_opt.compression.tiles import Matrix
from decent_opt.config import DecentConfig
from decent_opt.errors import ConfigError
from decent_opt.native import gpu

Places = Iterable[tuple[Hashable, Matrix]]
"""Matrices of a flat buffer, each with a key that identifies it across steps."""


@dataclass
class _Sums:
    """The carry of one matrix, and the elements that hold a sum."""

    buffer: Tensor
    filled: tuple[slice, ...] = ()


class Carry:
    """What one rank has not yet sent of one model's gradients. All work runs on the current stream."""

    def __init__(self, config: DecentConfig) -> None:
        self.memory = MemoryPool(config, warns=False)
        self._period = 2 if config.tau == "auto" else config.slices  # the smallest that may slice
        self._sums: dict[Hashable, _Sums] = {}
        self._reserved: set[Hashable] = set()  # on all ranks

    def reserve(
        self, gradients: Set[Hashable], places: Places, device: torch.device, levels: Sequence[Transport]
    ) -> None:
        """Allocate the sums of the matrices of some gradients. For new ones, it is collective over the transports.

        Raises:
            ConfigError: On all their ranks, if one lacks the memory.
        """
        if gradients <= self._reserved:
            return
        fits = True
        for key, matrix in places:
            if key not in self._sums and is_sliced(matrix, self._period):
                if (buffer := self.memory.allocate(matrix.numel, torch.bfloat16, device)) is None:
                    fits = False
                    break
                self._sums[key] = _Sums(buffer)
        for level in levels:
            fits = all(level.gather(fits))
        if not fits:
            raise ConfigError(
                "cache_gb must leave 2 bytes per element for the gradients that wait for their turn, got a budget of "
                f"{self.memory.budget() / 1e9:.3g} GB per rank. Raise it, or set tau=1."
            )
        self._reserved.update(gradients)

    def exchange_(self, values: Tensor, places: Places, turn: Turn, loss_scale: Tensor | float) -> None:
        """Run steps 1 to 3. Sums are stored without the scale."""
        loads = []
        stores = []
        for key, matrix in places:
            if (sums := self._sums.get(key)) is None:
                continue
            part = values.narrow(0, matrix.offset, matrix.numel)
            due = turn.slice_of(matrix).offset
            loads += [(part[span], sums.buffer[span]) for span in sums.filled]
            sums.filled = _waiting(matrix._replace(offset=0), turn)
            stores += [(part[span], sums.buffer[span], due) for span in sums.filled]
        is_scaled = isinstance(loss_scale, Tensor) or loss_scale != 1

        if loads:  # 1.
            parts, buffers = zip(*loads, strict=True)
            sizes = list(map(len, parts))
            carried = values.new_empty(sum(sizes), dtype=torch.bfloat16)
            torch._foreach_copy_(carried.split_with_sizes(sizes), buffers, non_blocking=True)
            if is_scaled:
                carried *= loss_scale
            torch._foreach_add_(parts, carried.to(values.dtype).split_with_sizes(sizes))
        if not stores:
            return

        parts, buffers, due_offsets = zip(*stores, strict=True)  # 2.
        carried = torch.cat(parts).bfloat16()
        if is_scaled:
            carried /= loss_scale
        slices = carried.split_with_sizes(list(map(len, parts)))
        zero_or_nan = torch.stack(torch._foreach_norm(slices)).mul_(0).to(values.dtype)
        carried.nan_to_num_(0, 0, 0)
        torch._foreach_copy_(buffers, slices, non_blocking=True)

        values.index_add_(0, gpu.table(due_offsets, torch.int64, values.device), zero_or_nan)  # 3.

    def drop(self) -> None:
        """Forget all sums."""
        for sums in self._sums.values():
            sums.filled = ()

    def clear(self) -> None:
        """Release the memory."""
        self._sums.clear()
        self._reserved.clear()
        self.memory.clear()


@lru_cache(maxsize=4096)
def _waiting(matrix: Matrix, turn: Turn) -> tuple[slice, ...]:
    """Return the elements before and after the slice that is due."""
    due = turn.slice_of(matrix)
    spans = slice(0, due.offset), slice(due.offset + due.numel, matrix.numel)
    return tuple(span for span in spans if span.start < span.stop)
