"""Flat buckets of bounded size, in which tensors are communicated.

A bucket is a list of one-dimensional views ("pieces") of the tensors' own memory, all of one dtype and device. Together
the buckets hold every element exactly once. A tensor larger than the size limit is split into several pieces, and small
tensors share a bucket.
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

    A 16-bit tensor may have a remainder, which is the difference from its float32 value. The bucket's values are then
    tensor + remainder. Writing splits the values again, so that nothing is lost to rounding.

    Attributes:
        pieces: flat tensors, all of `dtype` and on `device`.
        remainders: one flat float32 tensor per piece, or an empty list.
        spans: (tensor index, start, stop) of each piece.
        scattered: (tensor, piece) for each tensor that has no flat view of its memory. The piece is a copy, which
            `write` copies back.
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
        """Total size of the pieces in bytes."""
        return self.numel * self.dtype.itemsize

    @property
    def compute_dtype(self) -> torch.dtype:
        """The dtype for arithmetic on the bucket, which is at least float32."""
        return torch.promote_types(self.dtype, torch.float32)

    @property
    def kind(self) -> tuple[torch.dtype, torch.device, bool]:
        """A key that is equal for buckets that can share buffers."""
        return self.dtype, self.device, bool(self.remainders)

    @property
    def is_plain(self) -> bool:
        """Whether the pieces are float32 views of the tensors' own memory."""
        return self.dtype == torch.float32 and not self.remainders and not self.scattered

    @property
    def is_native(self) -> bool:
        """Whether the C kernels (`native/cpu.py`) can process the pieces. If not, torch operations are used."""
        return self.is_plain and self.device.type == "cpu" and cpu.available()

    def read(self, out: Tensor) -> None:
        """Concatenate the bucket's values into `out`, of shape (numel,), converting them to its dtype."""
        self._refresh()
        if out.dtype == self.dtype and not self.remainders:
            torch.cat(self.pieces, out=out)
            return
        parts = self.split(out)
        torch._foreach_copy_(parts, self.pieces)
        if self.remainders and out.dtype == self.compute_dtype:
            torch._foreach_add_(parts, self.remainders)

    def write(self, values: Tensor) -> None:
        """Overwrite the tensors with `values`, of shape (numel,), and store the rounding error in the remainders."""
        parts = self.split(values)
        torch._foreach_copy_(self.pieces, parts)
        if self.remainders:
            torch._foreach_copy_(self.remainders, parts)
            torch._foreach_sub_(self.remainders, self.pieces)
        for tensor, piece in self.scattered:
            tensor.copy_(piece.view(tensor.shape))

    def add(self, correction: Tensor, lost: Tensor | None = None) -> None:
        """Add a correction to the tensors: x <- x + correction.

        Args:
            correction: a tensor of shape (numel,) and dtype `compute_dtype`. It may be overwritten.
            lost: a boolean scalar on an accelerator. If true, x is treated as 0. It is read without a host sync.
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
        """Set the tensors and their remainders to zero."""
        torch._foreach_zero_([*self.pieces, *self.remainders, *(tensor for tensor, _ in self.scattered)])

    def _refresh(self) -> None:
        for tensor, piece in self.scattered:
            piece.view(tensor.shape).copy_(tensor)  # the tensor may have changed since the bucket was built

    def cut_alike(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        """Split other tensors, which are indexed like the bucket's own, into the same pieces."""
        return [flatten(tensors[index])[0][start:stop] for index, start, stop in self.spans]

    def split(self, values: Tensor) -> list[Tensor]:
        """Split a flat tensor of shape (numel,) into one view per piece."""
        return list(values.split([piece.numel() for piece in self.pieces]))


def make_buckets(
    tensors: Iterable[Tensor],
    limit_bytes: int,
    remainders: Iterable[Tensor | None] | None = None,
    rows: Iterable[int] | None = None,
    wanted: slice = slice(None),
) -> list[Bucket]:
    """Split tensors, in order, into buckets of at most `limit_bytes` and at least one element.

    The result depends only on the sizes, dtypes and order of the tensors, so it is the same on every rank.

    Args:
        tensors: real or complex floating-point tensors of any shape, including scalar, empty and non-contiguous ones.
        limit_bytes: the maximum size of a bucket. A tensor that is not dense in memory is never split.
        remainders: for each tensor, its remainder with the same shape and memory order, or None.
        rows: for each tensor, the number of elements per row. A tensor is split between rows if a whole row fits into
            a bucket.
        wanted: the slice of the buckets to build.

    Raises:
        ConfigError: if a dtype cannot be averaged, or if a tensor's elements share memory (an expanded tensor).
    """
    tensors = list(tensors)
    remainders = list(remainders) if remainders is not None else [None] * len(tensors)
    rows = list(rows) if rows is not None else [1] * len(tensors)
    flats = []
    sizes = []
    buckets = []
    for tensor, remainder, row in zip(tensors, remainders, rows, strict=True):
        check_mixable(tensor)
        flat, is_copy = flatten(tensor)
        flats.append(flat)
        kind = (flat.dtype, flat.device, remainder is not None)
        sizes.append(_Size(flat.numel(), row, max(1, limit_bytes // flat.element_size()), is_copy, kind))
    for spans in _spans(tuple(sizes))[wanted]:
        first = flats[spans[0][0]]
        bucket = Bucket(first.dtype, first.device, spans=list(spans))
        buckets.append(bucket)
        for index, start, stop in spans:
            piece = flats[index][start:stop]
            bucket.pieces.append(piece)
            bucket.numel += stop - start
            if (remainder := remainders[index]) is not None:
                bucket.remainders.append(flatten(remainder)[0][start:stop])
            if sizes[index].is_copy:
                tensor = tensors[index].detach()
                bucket.scattered.append((torch.view_as_real(tensor) if tensor.is_complex() else tensor, piece))
    return buckets


class _Size(NamedTuple):
    """The properties of a tensor that determine where it is split. All sizes are in elements."""

    numel: int
    row: int
    limit: int
    is_copy: bool
    kind: object


@lru_cache(maxsize=16)
def _spans(sizes: tuple[_Size, ...]) -> list[list[tuple[int, int, int]]]:
    """Compute `Bucket.spans` for all buckets.

    The result is cached because each of up to 1000 fragments needs only a few of the buckets.
    """
    buckets: list[list[tuple[int, int, int]]] = []
    last: dict[object, int] = {}  # kind -> index of its open bucket
    filled: dict[object, int] = {}  # kind -> number of elements in its open bucket
    for index, (numel, row, limit, is_copy, kind) in enumerate(sizes):
        start = 0
        while start < numel:
            if kind not in last:
                last[kind] = len(buckets)
                filled[kind] = 0
                buckets.append([])
            free = limit - filled[kind]
            if row <= limit:
                free = free // row * row  # split only between rows
            if free <= 0 or (is_copy and filled[kind] and numel > free):
                del last[kind]
                continue
            stop = numel if is_copy else min(start + free, numel)
            buckets[last[kind]].append((index, start, stop))
            filled[kind] += stop - start
            start = stop
    return buckets


def check_mixable(tensor: Tensor, name: str = "tensor") -> None:
    """Raise `ConfigError` if the tensor cannot be averaged in place."""
    if tensor.dtype not in MIXABLE:
        allowed = ", ".join(str(dtype).removeprefix("torch.") for dtype in MIXABLE)
        raise ConfigError(f"{name} must have a dtype that can be averaged ({allowed}), got {tensor.dtype}")
    if any(stride == 0 and size > 1 for size, stride in zip(tensor.shape, tensor.stride(), strict=True)):
        raise ConfigError(
            f"{name} must not share memory between its elements, got an expanded tensor. Pass a contiguous copy."
        )


def flatten(tensor: Tensor) -> tuple[Tensor, bool]:
    """Flatten a tensor and return (flat, is_copy).

    The result is a view if the tensor is dense in memory, in any order of dimensions, and a copy otherwise.
    """
    tensor = tensor.detach()
    if tensor.is_complex():
        tensor = torch.view_as_real(tensor)
    if tensor.is_contiguous():
        flat = tensor.view(-1)
        if flat.stride(0) != 1:  # A single element is contiguous with any stride, but a view as bytes needs 1.
            flat = flat.as_strided(flat.shape, (1,))
        return flat, False
    by_stride = tensor.permute(sorted(range(tensor.dim()), key=lambda d: tensor.stride(d), reverse=True))
    if by_stride.is_contiguous():
        # The tensor is transposed or channels-last. The configuration handshake ensures that all ranks use the same
        # memory order.
        return by_stride.view(-1), False
    return tensor.contiguous().view(-1), True  # `reshape` would return a strided view of `x[::2]`


def bytes_of(tensor: Tensor) -> Tensor:
    """Return a tensor's bytes in row-major order: a view if the tensor is contiguous, and a copy otherwise."""
    return flatten(tensor.detach().contiguous())[0].view(torch.uint8)


def not_finite(tensors: Sequence[Tensor]) -> Tensor:
    """Return one boolean per tensor that is true if it contains an inf or NaN, without syncing with an accelerator."""
    if tensors[0].device.type != "cpu" and len({(t.dtype, t.device) for t in tensors}) == 1:
        # A single kernel handles all tensors. A non-finite element makes the norm of its tensor non-finite.
        norms = torch._foreach_norm([t if t.numel() else t.new_zeros(1) for t in tensors], math.inf)
        return (torch.stack(norms) < math.inf).logical_not()
    if tensors[0].device.type == "cpu":
        # Fast path: a finite sum implies finite elements. A non-finite sum is inconclusive, since it may overflow.
        sums = torch.stack([t.sum(dtype=torch.promote_types(t.dtype, torch.float32)) for t in tensors])
        if bool(sums.isfinite().all()):
            return torch.zeros(len(tensors), dtype=torch.bool)
    return torch.stack([t.isfinite().all().logical_not().to(tensors[0].device) for t in tensors])


def indices(buckets: Sequence[Bucket], flags: Tensor) -> list[int]:
    """Return the indices of the non-finite tensors, given one flag for each piece of each bucket."""
    tensors = [index for bucket in buckets for index, _, _ in bucket.spans]
    return sorted({index for index, flag in zip(tensors, flags.tolist(), strict=True) if flag})


class Fragment(NamedTuple):
    """The part of the model that one round exchanges.

    With P fragments, round r exchanges fragment r mod P over the graph of pass r div P. This sends the same bytes in
    smaller messages, so that one step is long enough for them to arrive. The model is split by size, not by layer.

    Attributes:
        graph: the index of the pass over the model, which selects the graph of a time-varying topology.
        part: the zero-based index of the fragment.
        parts: the number of fragments.
    """

    graph: int
    part: int = 0
    parts: int = 1

    @classmethod
    def of(cls, round: int, parts: int) -> Fragment:
        """Return the fragment that a round exchanges."""
        return cls(round // parts, round % parts, parts)

    @property
    def ends_pass(self) -> bool:
        """Whether this is the last fragment of a pass over the model."""
        return self.part == self.parts - 1

    def buckets(
        self,
        tensors: Sequence[Tensor],
        limit_bytes: int,
        remainders: Sequence[Tensor | None] | None = None,
        rows: Sequence[int] | None = None,
    ) -> list[Bucket]:
        """Build the buckets of this fragment. See `make_buckets` for the arguments."""
        if self.parts > 1 and tensors:
            # Give every fragment the same number of equally sized buckets, rounded up to whole elements.
            total = sum(t.nbytes for t in tensors)
            element_bytes = max(t.element_size() for t in tensors)
            buckets_per_part = max(1, -(-total // (self.parts * limit_bytes)))
            limit_bytes = -(-total // (self.parts * buckets_per_part * element_bytes)) * element_bytes
        return make_buckets(tensors, limit_bytes, remainders, rows, slice(self.part, None, self.parts))


ALL = Fragment(0)
"""The fragment that covers the whole model."""
