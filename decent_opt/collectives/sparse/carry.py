"""The carry: the sums of the gradient slices that wait for their turn, in bfloat16 and by default in host memory.

    1. add the carry to the gradient
    2. store the slices that are not due as the new carry
    3. if one of those is not finite, make the due slice of its matrix NaN, so that its receivers learn of it now

The host knows which slices hold a sum, so nothing is zeroed, and with p = 2 each element crosses PCIe once per step.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Sequence, Set
from dataclasses import dataclass
from functools import lru_cache
from itertools import groupby

import torch
from torch import Tensor

from decent_opt.collectives.sharded.memory import MemoryPool
from decent_opt.collectives.turns import WHOLE, Turn, is_sliced
from decent_opt.communication import Transport
from decent_opt.compression.tiles import Matrix
from decent_opt.config import DecentConfig
from decent_opt.errors import ConfigError
from decent_opt.native import gpu

Places = Iterable[tuple[Hashable, Matrix]]
"""Matrices of a flat buffer, each with a key that identifies it across steps."""


@dataclass
class _Sums:
    """The carry of one matrix, and the slices that hold a sum."""

    buffer: Tensor
    filled: frozenset[int] = frozenset()


class Carry:
    """What one rank has not yet sent of one model's gradients. All work runs on the current stream."""

    def __init__(self, config: DecentConfig) -> None:
        self.memory = MemoryPool(config, warns=False)
        self._period = config.slices
        self._slices = frozenset(range(self._period))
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

    def exchange_(self, values: Tensor, places: Places, turn: Turn, loss_scale: Tensor | float) -> list[Tensor]:
        """Run steps 1 to 3, and return the parts of `values` that are not due. Sums are stored without the scale."""
        waiting = frozenset() if turn == WHOLE else self._slices - {turn.number}
        loads = []
        stores = []
        for key, matrix in places:
            if (sums := self._sums.get(key)) is None:
                continue
            part = values.narrow(0, matrix.offset, matrix.numel)
            shape = matrix._replace(offset=0)
            due = turn.slice_of(matrix).offset
            loads += [(part[span], sums.buffer[span]) for span in _spans(shape, self._period, sums.filled)]
            stores += [(part[span], sums.buffer[span], due) for span in _spans(shape, self._period, waiting)]
            sums.filled = waiting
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
            return []

        parts, buffers, due_offsets = zip(*stores, strict=True)  # 2.
        carried = torch.cat(parts).bfloat16()
        if is_scaled:
            carried /= loss_scale
        slices = carried.split_with_sizes(list(map(len, parts)))
        zero_or_nan = torch.stack(torch._foreach_norm(slices)).mul_(0).to(values.dtype)
        carried.nan_to_num_(0, 0, 0)
        torch._foreach_copy_(buffers, slices, non_blocking=True)

        values.index_add_(0, gpu.table(due_offsets, torch.int64, values.device), zero_or_nan)  # 3.
        return list(parts)

    def drop(self) -> None:
        """Forget all sums."""
        for sums in self._sums.values():
            sums.filled = frozenset()

    def clear(self) -> None:
        """Release the memory."""
        self._sums.clear()
        self._reserved.clear()
        self.memory.clear()


@lru_cache(maxsize=4096)
def _spans(matrix: Matrix, period: int, numbers: frozenset[int]) -> list[slice]:
    """Return the elements of these slices, with neighbors joined."""
    spans = []
    for is_included, run in groupby(range(period), numbers.__contains__):
        if is_included:
            slices = [Turn(number, period).slice_of(matrix) for number in run]
            spans.append(slice(slices[0].offset, slices[-1].offset + slices[-1].numel))
    return spans
