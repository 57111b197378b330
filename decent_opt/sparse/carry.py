"""The delayed gradients of a sharded model, in bfloat16 and by default in host memory.

A sender keeps the *carry*, the sums of the slices that wait:

    1. scale a bucket's gradient down if its norm is above 2.5 times the usual one
    2. add the carry to the gradient
    3. store the slices that are not due as the new carry, without the gradient's inf and NaN
    4. if one of those slices had any, make one due element of its matrix NaN, so that its owner learns of it now

An owner spreads the slices that arrive over about k = p / 2 steps:

    5. late += the slices;  gradient = a late;  late -= a late,  with a = 2 / (k + 1)

A script clips or skips a spike only in its own step, so step 1 keeps it out of the carry and out of `late`. The script
still sees it, because a host's gradient for its own shards and whatever is sent whole are never scaled. The owner could
not limit `late` by itself: to it, a slice whose rows always have large gradients looks like a spike.

A slice is the sum of p gradients. Applied at once, it would raise Adam's second moment by up to a factor of p, and
shorten the steps in exactly the directions in which the gradients agree.

The host knows which slices hold a sum, so nothing is zeroed. Step 2 adds all sums, however they were cut, so p may
change between any two steps. With p = 1, steps 2 and 5 deliver everything.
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
from decent_opt.compression.base import wide
from decent_opt.compression.tiles import Matrix
from decent_opt.config import DecentConfig
from decent_opt.config.shares import owner_spread_for
from decent_opt.errors import ConfigError
from decent_opt.native import gpu

_MAX_RATIO = 2.5  # of a norm to the usual one
_NEW_WEIGHT = 0.1  # of a step in the running mean of the norms


@dataclass
class _Sums:
    """The carry of another rank's matrix, or `late` of this rank's own.

    Attributes:
        index: The matrix's place in `_NormLimit`.
        filled: The elements that hold a sum.
        step: The latest step that has had its part of `late`.
    """

    buffer: Tensor
    index: int
    filled: tuple[slice, ...] = ()
    step: int = 0


class _NormLimit:
    """The usual norms of the matrices that a rank sends, without the loss scale. They never leave the device.

    A matrix's usual norm is the larger of its running mean and its norm in the previous step, both after scaling. So
    the limit follows a lasting rise by a factor of 2.5 per step, but falls back right after a single spike. A gradient
    of zeros says nothing about the next one, and does not count.
    """

    def __init__(self, device: torch.device) -> None:
        self._table = torch.zeros(3, 0, dtype=torch.float32, device=device)  # 0 stands for unknown
        self._step = 0
        self._is_scaled = False

    def reserve(self, matrices: int) -> None:
        """Make room for so many matrices."""
        self._table = torch.nn.functional.pad(self._table, (0, matrices - self._table.shape[1]))

    def factor(self, indices: tuple[int, ...], norms: Tensor, step: int, loss_scale: Tensor | float) -> Tensor:
        """Record the norms of a bucket's matrices, and return the factor, at most 1, that enforces its limit."""
        if _is_scaled(loss_scale) != self._is_scaled:  # A scaler is unknown until its first step.
            self._is_scaled = not self._is_scaled
            self._table.zero_()
        if step != self._step:  # The micro-batches of one bad batch must not count as a lasting rise.
            self._step = step
            self._begin_step()
        _, limits, largest = self._table
        index = gpu.table(indices, torch.int64, norms.device)
        norms = norms.float().div_(loss_scale) if self._is_scaled else norms.float()

        # A matrix counts only if it has both a limit and a gradient, so a rarely used layer is no spike.
        pairs = torch.stack([limits.index_select(0, index), norms])
        limit, norm = torch.linalg.vector_norm(pairs.where(pairs.all(0), 0), dim=1)
        factor = (limit / norm).nan_to_num_(1).clamp_(max=1)
        largest.scatter_reduce_(0, index, norms * factor, "amax")
        return factor

    def _begin_step(self) -> None:
        """Derive all limits from the largest norm that each matrix had in the passes of the previous step."""
        mean, limits, largest = self._table
        largest.nan_to_num_(0, 0, 0)  # The norm of finite values can overflow.
        weight = torch.where(mean > 0, _NEW_WEIGHT, 1.0) * (largest > 0)
        mean += weight * (largest - mean)
        torch.maximum(mean, largest, out=limits).mul_(_MAX_RATIO)
        largest.zero_()


class Carry:
    """What one rank has not yet sent or applied of one model's gradients. All work runs on the current stream."""

    def __init__(self, config: DecentConfig) -> None:
        self.memory = MemoryPool(config, warns=False, can_wait=False)
        self._period = 2 if config.tau == "auto" else config.slices  # the smallest that may slice
        self._may_spread = owner_spread_for(config.slices) > 1
        self._sums: dict[Hashable, _Sums] = {}
        self._reserved: set[Hashable] = set()  # on all ranks
        self._limits: dict[torch.device, _NormLimit] = {}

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
                self._sums[key] = _Sums(buffer, len(self._sums))
        for level in levels:
            fits = all(level.gather(fits))
        if not fits:
            raise ConfigError(
                "cache_gb must leave 2 bytes per element for the gradients that sparse delays, got a budget of "
                f"{self.memory.budget() / 1e9:.3g} GB per rank. Raise it, or set tau=1."
            )
        self._reserved.update(gradients)
        if device not in self._limits:
            self._limits[device] = _NormLimit(device)
        self._limits[device].reserve(len(self._sums))

    def exchange_(self, values: Tensor, places: Places, turn: Turn, step: int, loss_scale: Tensor | float) -> None:
        """Run steps 1 to 4. Sums are stored without the scale."""
        matrices = [(sums, matrix) for key, matrix in places if (sums := self._sums.get(key)) is not None]
        if not matrices:
            return
        finite = values.nan_to_num(0, 0, 0)
        parts = [finite.narrow(0, matrix.offset, matrix.numel) for _, matrix in matrices]
        # Whole gradients are measured too, so that the first slices have a limit.
        indices = tuple(sums.index for sums, _ in matrices)
        factor = self._limits[values.device].factor(indices, _norms(parts), step, loss_scale)

        sliced = []
        loads = []
        stores = []
        for (sums, matrix), part in zip(matrices, parts, strict=True):
            loads += [(part[span], sums.buffer[span]) for span in sums.filled]
            sums.filled = _waiting(matrix._replace(offset=0), turn)
            if sums.filled:
                sliced.append(part)
                whole = values.narrow(0, matrix.offset, matrix.numel)
                due = turn.slice_of(matrix).offset
                stores += [(part[span], sums.buffer[span], whole[span], due) for span in sums.filled]
        if not (loads or stores):
            return

        values -= finite  # Only inf and NaN remain. They bypass the sums, which would otherwise be lost.
        if sliced:
            torch._foreach_mul_(sliced, factor.to(values.dtype))  # 1.
        _load_(loads, loss_scale)  # 2.
        values += finite
        if not stores:
            return

        carried, buffers, unsent, due_offsets = zip(*stores, strict=True)
        _store(_unscaled(torch.cat(carried), loss_scale), buffers)  # 3.

        zero_or_nan = _norms(unsent).mul_(0).to(values.dtype)  # 4.
        values.index_add_(0, gpu.table(due_offsets, torch.int64, values.device), zero_or_nan)

    def spread_(self, values: Tensor, places: Places, turn: Turn, step: int, loss_scale: Tensor | float) -> None:
        """Run step 5 on the sum of all senders' slices. A non-finite value reaches the gradient, but not `late`."""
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
        """Forget all sums. The usual norms stay, because a skipped spike may be followed by another."""
        for sums in self._sums.values():
            sums.filled = ()

    def clear(self) -> None:
        """Release the memory."""
        self._sums.clear()
        self._reserved.clear()
        self._limits.clear()
        self.memory.clear()


def _norms(parts: Sequence[Tensor]) -> Tensor:
    """Return the norm of each part, in at least float32."""
    return torch.stack(torch._foreach_norm(list(parts), 2, dtype=wide(parts[0].dtype)))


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
