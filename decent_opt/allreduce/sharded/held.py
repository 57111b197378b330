"""A host's sums of earlier micro-batches for the owners on other hosts, which wait for the last micro-batch.

They are kept in bfloat16 if they will be quantized, which halves their traffic over PCIe. Copies run on a side stream,
so that the next batch is uploaded while the current one is added or encoded.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from functools import partial, reduce
from operator import attrgetter
from typing import NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from decent_opt.allreduce.sharded.group import ShardGroup
from decent_opt.allreduce.sharded.layout import BufferLayout, Gradient
from decent_opt.allreduce.sharded.messages import Batch, GradientPiece
from decent_opt.allreduce.sharded.packed_copies import PackedCopies
from decent_opt.collectives.memory import MemoryPool, joined
from decent_opt.collectives.scratch import Scratch
from decent_opt.communication.side_stream import SideWork

# With a common mean, 1,024 terms in bfloat16 had a relative squared error of 0.12, and 128 had 2e-4.
MAX_MICRO_BATCHES = 128
_COPIES = "copies of held gradients"

Terms = Callable[[Batch], tuple[Tensor, float]]
"""Returns this micro-batch's sum for a batch, which may be overwritten, and the factor that all batches still need."""


class _Runs(NamedTuple):
    """The buffers of some of a batch's pieces, where they belong in its values, and the dtype of their sum."""

    spans: list[slice]
    buffers: list[Tensor]
    dtype: torch.dtype


class HeldSums:
    """What one rank holds. All ranks hold the same gradients, in the same order.

    Attributes:
        gradients: Each gradient that is held, with the dtype in which it is reduced, by key.
    """

    def __init__(self, group: ShardGroup, memory: MemoryPool) -> None:
        self._group = group
        self._memory = memory
        self._is_lossless = False
        self._counts: dict[Hashable, int] = {}  # of micro-batches
        self._has_room: dict[Hashable, bool] = {}  # on all ranks
        self._buffers: dict[Hashable, Tensor] = {}  # by `_place`
        self._known_runs: WeakKeyDictionary[Batch, dict[frozenset[Hashable], _Runs]] = WeakKeyDictionary()
        self._known_copies: WeakKeyDictionary[Batch, PackedCopies | None] = WeakKeyDictionary()  # by first batch
        self._scratch = Scratch()
        self.gradients: dict[Hashable, tuple[Gradient, torch.dtype]] = {}

    def can_hold(self, layout: BufferLayout, batches: Sequence[Batch], device: torch.device, lossless: bool) -> bool:
        """Return whether all ranks can hold another micro-batch. It is collective until they have decided."""
        if lossless != self._is_lossless and not self.gradients:  # A checkpoint has changed the method.
            self._has_room.clear()  # The buffers stay, because they cannot be returned to a pinned slab.
            self._is_lossless = lossless
        if not layout.by_key.keys() <= self._has_room.keys():
            new = layout.by_key.keys() - self._has_room.keys()
            answers = self._group.control.gather(
                None if self._memory.is_waiting else self._allocate(new, batches, device)
            )
            if None in answers:  # Some rank does not know its budget yet, so all ask again.
                return False
            self._has_room |= dict.fromkeys(new, all(answers))
        has_room = all(map(self._has_room.__getitem__, layout.by_key))
        return has_room and (self._is_lossless or self._count(layout) + 1 < MAX_MICRO_BATCHES)

    def add(self, layout: BufferLayout, batches: Sequence[Batch], terms: Terms, device: torch.device) -> None:
        """Add a micro-batch to what is held."""
        held = len(self._counts.keys() & layout.by_key.keys())
        # The layout of pinned memory must not decide, because a resumed run has to use the same kernels.
        may_pack = device.type != "cpu" and len(batches) > 1 and held in (0, len(layout.by_key))
        if may_pack and (copies := self._packed_copies(batches)) is not None:
            self._add_together(batches, terms, device, copies, has_values=held > 0)
        else:
            self._add_in_turn(batches, terms, device)
        self._counts |= dict.fromkeys(layout.by_key, self._count(layout) + 1)
        self.gradients |= layout.by_key

    def totals(self, batches: Sequence[Batch], terms: Terms | None, device: torch.device) -> Iterator[Tensor]:
        """Yield what is held for each batch, plus its term if there is one. Each total is valid until the next."""
        if terms is not None and all(batch.keys.isdisjoint(self._counts) for batch in batches):
            for values, scale in map(terms, batches):
                yield values if scale == 1 else values.mul_(scale)
            return
        for batch, (total, has_values) in zip(batches, self._uploads(batches, device), strict=True):
            if terms is None:
                yield total
                continue
            values, scale = terms(batch)
            yield total.add_(values, alpha=scale) if has_values else values.mul_(scale)

    def drop(self, keys: Iterable[Hashable]) -> None:
        """Forget what is held for these gradients."""
        for key in self._counts.keys() & keys:
            del self._counts[key]
            del self.gradients[key]

    def clear(self) -> None:
        """Release the memory."""
        self.drop(self._counts.keys())
        self._has_room.clear()
        self._buffers.clear()
        self._known_runs.clear()
        self._known_copies.clear()
        self._scratch.clear()

    def _add_in_turn(self, batches: Sequence[Batch], terms: Terms, device: torch.device) -> None:
        downloads = []
        for batch, (total, has_values) in zip(batches, self._uploads(batches, device), strict=True):
            values, scale = terms(batch)
            if has_values:
                total.add_(values, alpha=scale)
            else:
                torch.mul(values, scale, out=total)
            downloads.append(SideWork(_COPIES, device, partial(_download, total, self._runs(batch, batch.keys))))
        if downloads:
            downloads[-1].wait()

    def _add_together(
        self, batches: Sequence[Batch], terms: Terms, device: torch.device, copies: PackedCopies, has_values: bool
    ) -> None:
        """Add small batches with as many launches as one takes, because there is one for every other host."""
        dtype = self._dtype_of(batches[0].pieces[0])
        packed = self._scratch.take(torch.empty(0, device=device), copies.numel * dtype.itemsize).view(dtype)
        if has_values:
            copies.upload(packed)  # It overlaps with the sums inside the host, for which `terms` waits.
        parts = []
        for batch in batches:
            values, scale = terms(batch)
            parts += [values[span] for span in self._runs(batch, batch.keys).spans]
        if has_values:
            torch._foreach_add_(copies.parts(packed), parts, alpha=scale)
        else:
            torch._foreach_mul_(parts, scale)
            torch._foreach_copy_(copies.parts(packed), parts)
        copies.download(packed)

    def _packed_copies(self, batches: Sequence[Batch]) -> PackedCopies | None:
        if batches[0] not in self._known_copies:
            buffers = [buffer for batch in batches for buffer in self._runs(batch, batch.keys).buffers]
            copies = PackedCopies(buffers)
            has_one_dtype = len({buffer.dtype for buffer in buffers}) == 1
            self._known_copies[batches[0]] = copies if copies.is_small and has_one_dtype else None
        return self._known_copies[batches[0]]

    def _count(self, layout: BufferLayout) -> int:
        return max(map(self._counts.__getitem__, self._counts.keys() & layout.by_key.keys()), default=0)

    def _uploads(self, batches: Sequence[Batch], device: torch.device) -> Iterator[tuple[Tensor, bool]]:
        """Yield a staging buffer for each batch, and whether it has been filled with what is held.

        Two buffers take turns. The side stream runs in order, so waiting for an upload, even an empty one, also waits
        for the last download from its buffer.
        """
        runs = [self._runs(batch, frozenset(self._counts.keys() & batch.keys)) for batch in batches]
        sizes = [batch.numel * own.dtype.itemsize for batch, own in zip(batches, runs, strict=True)]
        slot_bytes = max(sizes, default=0)
        slot_bytes += -slot_bytes % 16
        slots = self._scratch.take(torch.empty(0, device=device), 2 * slot_bytes).view(2, slot_bytes)
        totals = [slots[index % 2, :size].view(runs[index].dtype) for index, size in enumerate(sizes)]

        def upload(index: int) -> SideWork | None:
            if index < 2 and not runs[index].buffers:  # Each call has waited for its own downloads.
                return None
            is_partial = bool(runs[index].buffers) and not batches[index].keys <= self._counts.keys()
            return SideWork(_COPIES, device, partial(_upload, totals[index], runs[index], is_partial))

        uploads = [upload(0)] if batches else []
        for index, total in enumerate(totals):
            if index + 1 < len(totals):
                uploads.append(upload(index + 1))
            if (work := uploads[index]) is not None:
                work.wait()
            yield total, bool(runs[index].buffers)

    def _runs(self, batch: Batch, keys: frozenset[Hashable]) -> _Runs:
        known = self._known_runs.setdefault(batch, {})
        if keys not in known:
            known[keys] = self._find_runs(batch, keys)
        return known[keys]

    def _find_runs(self, batch: Batch, keys: frozenset[Hashable]) -> _Runs:
        pieces = [piece for piece in batch.pieces if piece.gradient.key in keys]
        buffers = [self._buffers[self._place(batch, piece)] for piece in pieces]
        runs = joined([piece.start - batch.span.start for piece in pieces], buffers)
        spans = [slice(start, start + buffer.numel()) for start, buffer in runs]
        dtype = reduce(torch.promote_types, map(self._dtype_of, batch.pieces))
        return _Runs(spans, [buffer for _, buffer in runs], dtype)

    def _allocate(self, keys: set[Hashable], batches: Sequence[Batch], device: torch.device) -> bool:
        for batch in sorted(batches, key=attrgetter("owner")):  # so that a row's pieces are neighbors in memory
            for piece in batch.pieces:
                if piece.gradient.key in keys and (place := self._place(batch, piece)) not in self._buffers:
                    if (buffer := self._memory.allocate(piece.matrix.numel, self._dtype_of(piece), device)) is None:
                        return False
                    self._buffers[place] = buffer
        return True

    def _place(self, batch: Batch, piece: GradientPiece) -> Hashable:
        return piece.gradient.key, batch.owner, piece.matrix.offset, self._dtype_of(piece)

    def _dtype_of(self, piece: GradientPiece) -> torch.dtype:
        return piece.gradient.accumulation_dtype if self._is_lossless or piece.gradient.is_exact else torch.bfloat16


def _upload(total: Tensor, runs: _Runs, is_partial: bool) -> None:
    if is_partial:
        total.zero_()
    for parts, buffers in _by_dtype(total, runs):
        torch._foreach_copy_(parts, buffers, non_blocking=True)


def _download(total: Tensor, runs: _Runs) -> None:
    for parts, buffers in _by_dtype(total, runs):
        torch._foreach_copy_(buffers, parts, non_blocking=True)


def _by_dtype(total: Tensor, runs: _Runs) -> Iterable[tuple[list[Tensor], list[Tensor]]]:
    """Group the copies, because older versions of torch choose one CUDA kernel by the dtypes of the first pair."""
    groups: dict[torch.dtype, tuple[list[Tensor], list[Tensor]]] = {}
    for span, buffer in zip(runs.spans, runs.buffers, strict=True):
        parts, buffers = groups.setdefault(buffer.dtype, ([], []))
        parts.append(total[span])
        buffers.append(buffer)
    return groups.values()
