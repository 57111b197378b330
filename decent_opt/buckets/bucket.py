"""Tensors are exchanged in flat buckets of bounded size, each of one dtype and device.

A bucket is a list of one-dimensional views of the tensors' own memory; together the buckets hold every element
exactly once. A tensor larger than the limit is cut into several pieces; small ones share a bucket.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import NamedTuple

import torch
from torch import Tensor

from decent_opt.errors import ConfigError
from decent_opt.native import cpu

MIXABLE = (torch.float64, torch.float32, torch.float16, torch.bfloat16, torch.complex64, torch.complex128)


@dataclass
class Bucket:
    """Pieces of tensors that are sent as one message.

    A 16-bit tensor may have a remainder, the difference to its float32 value. The bucket's values are then tensor +
    remainder, and writing splits them again, so that nothing is lost to rounding.

    Attributes:
        pieces: flat tensors; all of `dtype`, on one device.
        remainders: one flat float32 tensor per piece; or none.
        spans: for each piece (index of the tensor, first element, end).
        scattered: (tensor, piece) for each tensor without a flat view of its memory. The piece is a copy, which `write`
            copies back.
    """

    dtype: torch.dtype
    device: torch.device
    pieces: list[Tensor] = field(default_factory=list)
    remainders: list[Tensor] = field(default_factory=list)
    spans: list[tuple[int, int, int]] = field(default_factory=list)
    scattered: list[tuple[Tensor, Tensor]] = field(default_factory=list)
    numel: int = 0

    @property
    def nbytes(self) -> int:
        """Bytes of the pieces."""
        return self.numel * self.dtype.itemsize

    @property
    def compute_dtype(self) -> torch.dtype:
        """The dtype to compute in."""
        return torch.promote_types(self.dtype, torch.float32)

    @property
    def kind(self) -> tuple[torch.dtype, torch.device, bool]:
        """Buckets of one kind can use the same buffers."""
        return self.dtype, self.device, bool(self.remainders)

    @property
    def is_plain(self) -> bool:
        """Are the pieces the tensors' own memory, and float32?"""
        return self.dtype == torch.float32 and not self.remainders and not self.scattered

    @property
    def is_native(self) -> bool:
        """Can compiled code (`native.calls`) work on the pieces? Otherwise torch does the same."""
        return self.is_plain and self.device.type == "cpu" and cpu.available()

    def read(self, out: Tensor) -> None:
        """Copy the values, one piece after the other, into `out` of shape (numel,), converting to its dtype."""
        self._refresh()
        if out.dtype == self.dtype and not self.remainders:
            torch.cat(self.pieces, out=out)
            return
        parts = self.split(out)
        torch._foreach_copy_(parts, self.pieces)
        if self.remainders and out.dtype == self.compute_dtype:
            torch._foreach_add_(parts, self.remainders)

    def write(self, values: Tensor) -> None:
        """Overwrite the tensors with `values` of shape (numel,); what rounding cuts off goes to the remainders."""
        parts = self.split(values)
        torch._foreach_copy_(self.pieces, parts)
        if self.remainders:
            torch._foreach_copy_(self.remainders, parts)
            torch._foreach_sub_(self.remainders, self.pieces)
        for tensor, piece in self.scattered:
            tensor.copy_(piece.view(tensor.shape))

    def add(self, correction: Tensor, lost: Tensor | None = None) -> None:
        """x <- x + correction, of shape (numel,) and dtype `wide`; the correction is overwritten.

        Args:
            lost: (), bool, on an accelerator: if true, x counts as 0. The host does not wait for it.
        """
        if lost is not None:
            values = torch.empty_like(correction)
            self.read(values)
            self.write(correction.add_(values.masked_fill_(lost, 0)))
            return
        self._refresh()
        parts = self.split(correction)
        if self.dtype == correction.dtype and not self.scattered:
            torch._foreach_add_(self.pieces, parts)
            return
        torch._foreach_add_(parts, self.pieces)
        if self.remainders:
            torch._foreach_add_(parts, self.remainders)
        self.write(correction)

    def zero_(self) -> None:
        """x <- 0."""
        torch._foreach_zero_([*self.pieces, *self.remainders, *(tensor for tensor, _ in self.scattered)])

    def _refresh(self) -> None:
        for tensor, piece in self.scattered:
            piece.view(tensor.shape).copy_(tensor)  # it may have moved since the bucket was made

    def split(self, values: Tensor) -> list[Tensor]:
        """Views of a flat tensor of shape (numel,), one per piece."""
        return list(values.split([piece.numel() for piece in self.pieces]))


def make_buckets(
    tensors: Iterable[Tensor],
    limit_bytes: int,
    remainders: Iterable[Tensor | None] | None = None,
    rows: Iterable[int] | None = None,
    wanted: slice = slice(None),
) -> list[Bucket]:
    """Cut tensors, in their order, into buckets of at most `limit_bytes` (at least one element).

    The result depends only on sizes, dtypes and the order, so it is the same on every rank.

    Args:
        tensors: of any shape, also scalar, empty and non-contiguous; real or complex floating point.
        limit_bytes: upper limit of the length of one bucket. A tensor whose elements do not lie densely in
            memory is never cut.
        remainders: for each tensor its remainder, of the same shape and memory order, or None.
        rows: for each tensor the elements of a row; it is cut between rows where a whole row fits.
        wanted: which of the buckets to make.

    Raises:
        ConfigError: a dtype cannot be mixed, or a tensor's elements share memory (an expanded tensor).
    """
    tensors = list(tensors)
    remainders = list(remainders) if remainders is not None else [None] * len(tensors)
    rows = list(rows) if rows is not None else [1] * len(tensors)
    flats, sizes, buckets = [], [], []
    for tensor, remainder, row in zip(tensors, remainders, rows, strict=True):
        check_mixable(tensor)
        flat, is_copy = flatten(tensor)
        flats.append(flat)
        kind = (flat.dtype, flat.device, remainder is not None)
        sizes.append(_Size(flat.numel(), row, max(1, limit_bytes // flat.element_size()), is_copy, kind))
    for spans in _spans(tuple(sizes))[wanted]:
        first = flats[spans[0][0]]
        buckets.append(bucket := Bucket(first.dtype, first.device, spans=list(spans)))
        for index, start, stop in spans:
            bucket.pieces.append(piece := flats[index][start:stop])
            bucket.numel += stop - start
            if (remainder := remainders[index]) is not None:
                bucket.remainders.append(flatten(remainder)[0][start:stop])
            if sizes[index].is_copy:
                tensor = tensors[index].detach()
                bucket.scattered.append((torch.view_as_real(tensor) if tensor.is_complex() else tensor, piece))
    return buckets


class _Size(NamedTuple):
    """What decides where a tensor is cut; numbers count elements."""

    numel: int
    row: int
    limit: int
    is_copy: bool
    kind: object


@lru_cache(maxsize=16)
def _spans(sizes: tuple[_Size, ...]) -> list[list[tuple[int, int, int]]]:
    """`Bucket.spans` of all buckets. They are kept, since each of up to 1000 parts asks for a few of them."""
    buckets: list[list[tuple[int, int, int]]] = []
    last, filled = dict[object, int](), dict[object, int]()  # kind -> its open bucket, and the elements in that
    for index, (numel, row, limit, is_copy, kind) in enumerate(sizes):
        start = 0
        while start < numel:
            if kind not in last:
                last[kind], filled[kind] = len(buckets), 0
                buckets.append([])
            free = limit - filled[kind]
            free = free // row * row or (free if row > limit else 0)
            if free <= 0 or (is_copy and filled[kind] and numel > free):
                del last[kind]
                continue
            stop = numel if is_copy else min(start + free, numel)
            buckets[last[kind]].append((index, start, stop))
            filled[kind] += stop - start
            start = stop
    return buckets


def check_mixable(tensor: Tensor, name: str = "tensor") -> None:
    """Raise `ConfigError` if averaging this tensor in place has no meaning."""
    if tensor.dtype not in MIXABLE:
        allowed = ", ".join(str(dtype).removeprefix("torch.") for dtype in MIXABLE)
        raise ConfigError(f"{name}: dtype {tensor.dtype} cannot be averaged; allowed are {allowed}")
    if any(stride == 0 and size > 1 for size, stride in zip(tensor.shape, tensor.stride(), strict=True)):
        raise ConfigError(f"{name}: an expanded tensor shares memory between its elements; pass a contiguous copy")


def flatten(tensor: Tensor) -> tuple[Tensor, bool]:
    """Return (flat, is_copy): a view of the memory if the elements lie densely, in whatever order of dimensions."""
    tensor = tensor.detach()
    if tensor.is_complex():
        tensor = torch.view_as_real(tensor)
    if tensor.is_contiguous():
        return tensor.view(-1), False
    by_stride = tensor.permute(sorted(range(tensor.dim()), key=lambda d: tensor.stride(d), reverse=True))
    if by_stride.is_contiguous():
        # Transposed or channels-last. All ranks have the same memory order: it is compared at the start.
        return by_stride.view(-1), False
    return tensor.reshape(-1), True


def piece_of(tensor: Tensor, start: int, stop: int) -> Tensor:
    """`flatten(tensor)[0][start:stop]` of state, which needs no gradient; mostly in one call of torch."""
    if tensor.is_contiguous() and not tensor.is_complex() and stop <= tensor.numel():
        return tensor.as_strided((stop - start,), (1,), tensor.storage_offset() + start)
    return flatten(tensor)[0][start:stop]


def not_finite(tensors: Sequence[Tensor]) -> Tensor:
    """Which tensors have an infinite or NaN element: (len(tensors),), bool. Does not wait for an accelerator."""
    if tensors[0].device.type != "cpu" and len({(t.dtype, t.device) for t in tensors}) == 1:
        # One kernel for all. The norm of a tensor with such an element is infinite or NaN.
        norms = torch._foreach_norm([t if t.numel() else t.new_zeros(1) for t in tensors], math.inf)
        return (torch.stack(norms) < math.inf).logical_not()
    if tensors[0].device.type == "cpu":
        # A sum with such a term is not finite. Since a sum may also overflow, this is a first look only.
        sums = torch.stack([t.sum(dtype=torch.promote_types(t.dtype, torch.float32)) for t in tensors])
        if bool(sums.isfinite().all()):
            return torch.zeros(len(tensors), dtype=torch.bool)
    return torch.stack([t.isfinite().all().logical_not().to(tensors[0].device) for t in tensors])


def indices(buckets: Sequence[Bucket], flags: Tensor) -> list[int]:
    """Indices of the tensors that are not finite, given a flag for each piece of each bucket."""
    tensors = [index for bucket in buckets for index, _, _ in bucket.spans]
    return sorted({index for index, flag in zip(tensors, flags.tolist(), strict=True) if flag})


class Fragment(NamedTuple):
    """The part of the model that a round exchanges.

    With P parts round r exchanges part r mod P, by the graph of pass r div P: the same bytes in smaller messages, so
    that one step is enough for them to travel. Parts are cut by length, not by layer.

    Attributes:
        graph: number of the pass, by which a topology that changes chooses its graph.
        part, parts: number of the part, from 0, and how many there are.
    """

    graph: int
    part: int = 0
    parts: int = 1

    @classmethod
    def of(cls, round: int, parts: int) -> Fragment:
        """The turn of a round."""
        return cls(round // parts, round % parts, parts)

    @property
    def ends_pass(self) -> bool:
        """Is this the last part of a pass over the model?"""
        return self.part == self.parts - 1

    def buckets(
        self,
        tensors: Sequence[Tensor],
        limit_bytes: int,
        remainders: Sequence[Tensor | None] | None = None,
        rows: Sequence[int] | None = None,
    ) -> list[Bucket]:
        """The buckets of this part; arguments as `make_buckets`."""
        if self.parts > 1 and tensors:
            # Each part has equally many buckets, all of one length, in whole elements.
            total, element = sum(t.nbytes for t in tensors), max(t.element_size() for t in tensors)
            each = max(1, -(-total // (self.parts * limit_bytes)))
            limit_bytes = -(-total // (self.parts * each * element)) * element
        return make_buckets(tensors, limit_bytes, remainders, rows, slice(self.part, None, self.parts))


ALL = Fragment(0)
"""All of the model at once."""
