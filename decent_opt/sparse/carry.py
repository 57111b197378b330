"""The delayed gradients of a sharded model, in bfloat16 and by default in host memory.

A sender keeps the *carry*, the sums of the slices that wait:

    1. add the carry to the gradient
    2. store the slices that are not due as the new carry
    3. if one of those is not finite, make the due slice of its matrix NaN, so that its receivers learn of it now

An owner spreads the slices that arrive over about k = p / 2 steps:

    4. late += the slices;  gradient = a late;  late -= a late,  with a = 2 / (k + 1)

A slice is the sum of p gradients. Applied at once, it would raise Adam's second moment by up to a factor of p, and
shorten the steps in exactly the directions in which the gradients agree.

The host knows which slices hold a sum, so nothing is zeroed. Step 1 adds all sums, however they were cut, so p may
change between any two steps. With p = 1, steps 1 and 4 deliver everything.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence, Set
from dataclasses import dataclass
from functools import lru_cache
from itertools import chain, compress

import torch
from torch import Tensor

from decent_opt.collectives.memory import MemoryPool
from decent_opt.collectives.turns import Places, Turn, is_sliced
from decent_opt.communication import Transport
from decent_opt.compression.tiles import Matrix
from decent_opt.config import DecentConfig
from decent_opt.config.shares import owner_spread_for
from decent_opt.errors import ConfigError
from decent_opt.native import gpu


@dataclass
class _Sums:
    """The carry of another rank's matrix, or `late` of this rank's own.

    Attributes:
        filled: The elements that hold a sum.
        step: The latest step that has had its part of `late`.
    """

    buffer: Tensor
    filled: tuple[slice, ...] = ()
    step: int = 0


class Carry:
    """What one rank has not yet sent or applied of one model's gradients. All work runs on the current stream."""

    def __init__(self, config: DecentConfig) -> None:
        self.memory = MemoryPool(config, warns=False, can_wait=False)
        self._period = 2 if config.tau == "auto" else config.slices  # the smallest that may slice
        self._may_spread = owner_spread_for(config.slices) > 1
        self._sums: dict[Hashable, _Sums] = {}
        self._reserved: set[Hashable] = set()  # on all ranks

    def reserve(
        self, gradients: Set[Hashable], sent: Places, own: Places, device: torch.device, levels: Sequence[Transport]
    ) -> None:
        """Allocate the sums of the matrices of some gradients. For new ones, it is collective over the transports.

        Args:
            sent, own: The matrices that this rank sends, and those that it receives.

        Raises:
            ConfigError: On all their ranks, if one lacks the memory.
        """
        if gradients <= self._reserved:
            return
        fits = True
        for key, matrix in chain(sent, own if self._may_spread else ()):
            if key not in self._sums and is_sliced(matrix, self._period):
                if (buffer := self.memory.allocate(matrix.numel, torch.bfloat16, device)) is None:
                    fits = False
                    break
                self._sums[key] = _Sums(buffer)
        for level in levels:
            fits = all(level.gather(fits))
        if not fits:
            raise ConfigError(
                "cache_gb must leave 2 bytes per element for the gradients that sparse delays, got a budget of "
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
        _load_(loads, loss_scale)  # 1.
        if not stores:
            return

        parts, buffers, due_offsets = zip(*stores, strict=True)  # 2.
        carried = _unscaled(torch.cat(parts), loss_scale)
        slices = carried.split_with_sizes(list(map(len, parts)))
        zero_or_nan = torch.stack(torch._foreach_norm(slices)).mul_(0).to(values.dtype)
        _store(carried, buffers)

        values.index_add_(0, gpu.table(due_offsets, torch.int64, values.device), zero_or_nan)  # 3.

    def spread_(self, values: Tensor, places: Places, turn: Turn, step: int, loss_scale: Tensor | float) -> None:
        """Run step 4 on the sum of all senders' slices. A non-finite value reaches the gradient, but not `late`."""
        loads = []
        stores = []
        for key, matrix in places:
            if (late := self._sums.get(key)) is None:
                continue
            part = values.narrow(0, matrix.offset, matrix.numel)
            spread = owner_spread_for(turn.of(matrix).period)
            # If every micro-batch is exchanged, only the first takes from `late`. The spread would otherwise shrink.
            only_adds = bool(late.filled) and late.step == step and spread > 1
            if late.filled and not only_adds:
                loads.append((part, late.buffer))
            if spread > 1:
                stores.append((part, late.buffer, 2 / (spread + 1), only_adds))
            late.filled = (slice(None),) if spread > 1 else ()
            late.step = step
        _load_(loads, loss_scale)
        if not stores:
            return

        parts, buffers, shares, only_add = zip(*stores, strict=True)
        remainder = torch.cat(parts)
        remainders = remainder.split_with_sizes(list(map(len, parts)))
        torch._foreach_mul_(parts, shares)
        torch._foreach_sub_(remainders, parts)
        _load_(list(compress(zip(remainders, buffers, strict=True), only_add)), loss_scale)
        _store(_unscaled(remainder, loss_scale), buffers)

    def drop(self) -> None:
        """Forget all sums."""
        for sums in self._sums.values():
            sums.filled = ()

    def clear(self) -> None:
        """Release the memory."""
        self._sums.clear()
        self._reserved.clear()
        self.memory.clear()


def _load_(pairs: Sequence[tuple[Tensor, Tensor]], loss_scale: Tensor | float) -> None:
    """Add each pair's buffer, times the loss scale, to its values."""
    if not pairs:
        return
    parts, buffers = zip(*pairs, strict=True)
    sizes = list(map(len, parts))
    loaded = parts[0].new_empty(sum(sizes), dtype=torch.bfloat16)
    torch._foreach_copy_(loaded.split_with_sizes(sizes), buffers, non_blocking=True)
    if _is_scaled(loss_scale):
        loaded *= loss_scale
    torch._foreach_add_(parts, loaded.to(parts[0].dtype).split_with_sizes(sizes))


def _store(sums: Tensor, buffers: tuple[Tensor, ...]) -> None:
    """Divide a flat tensor among the buffers, with zeros in place of its non-finite values."""
    sums.nan_to_num_(0, 0, 0)
    torch._foreach_copy_(buffers, sums.split_with_sizes(list(map(len, buffers))), non_blocking=True)


def _unscaled(values: Tensor, loss_scale: Tensor | float) -> Tensor:
    """Return the values in bfloat16 and without the loss scale. They may be overwritten."""
    return values.bfloat16().div_(loss_scale) if _is_scaled(loss_scale) else values.bfloat16()


def _is_scaled(loss_scale: Tensor | float) -> bool:
    return isinstance(loss_scale, Tensor) or loss_scale != 1


@lru_cache(maxsize=4096)
def _waiting(matrix: Matrix, turn: Turn) -> tuple[slice, ...]:
    """Return the elements before and after the slice that is due."""
    due = turn.slice_of(matrix)
    spans = slice(0, due.offset), slice(due.offset + due.numel, matrix.numel)
    return tuple(span for span in spans if span.start < span.stop)
