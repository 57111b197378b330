"""The buckets of gradients that adapters add to an all-reduce, and the protocol of the methods that reduce them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import NamedTuple, Protocol

import torch
from torch import Tensor

from decent_opt.collectives.transfers import Steps
from decent_opt.compression.tiles import Matrix, matrix_of, memory_order
from decent_opt.errors import ConfigError

Around = Callable[[Steps], Steps]
"""Encloses a reduction, so that it gets only what is new in gradients that include an earlier mean."""


class Sums(NamedTuple):
    """The tensors whose whole `.grad`, times a factor, is at these places of a buffer."""

    tensors: Sequence[Hashable]
    places: Sequence[Matrix]
    factor: float = 1.0


class Bucket(NamedTuple):
    """A contiguous one-dimensional buffer, whose matrices are to be replaced with their means over the workers.

    Attributes:
        matrices: Gaps between them must be padding, because they may be averaged inside a host. A rank whose shard is
            empty adds a bucket without any, because `sparse` may ask all shards to vote.
        keys: The parameter of each matrix. Only m/n blocks and `sparse` need them.
        sums: Given unless the buffer has only the gradients of the latest backward pass.
        then: Is called when the means are complete.
        is_copy: Whether the buffer takes additional memory until then.
        overlaps: Whether the caller computes until it calls `finish`, so that transfers should start early.
    """

    buffer: Tensor
    matrices: Sequence[Matrix]
    keys: Sequence[Hashable] = ()
    sums: Sums | None = None
    then: Callable[[], object] | None = None
    is_copy: bool = False
    overlaps: bool = False

    @property
    def copied_bytes(self) -> int:
        """The memory that the bucket takes until it is complete."""
        return self.buffer.nbytes if self.is_copy else 0


class Reducer(Protocol):
    """A method that averages the buckets of replicas. All ranks make the same calls."""

    @property
    def combines(self) -> bool:
        """Whether it gains from getting several buckets before `finish`."""

    @property
    def is_busy(self) -> bool:
        """Whether a bucket waits for `finish`."""

    def prepare(self, bucket: Bucket, around: Around | None) -> Callable[[], None]:
        """Take a bucket's votes in program order, and return what begins its reduction, which may run on a thread."""

    def finish(self) -> None:
        """Complete all buckets."""

    def end_exchange(self) -> None:
        """Start what overlaps with the next step."""


def buckets_of(
    tensors: Sequence[Tensor], keys: Sequence[Hashable], bucket_bytes: int, overlaps: bool = False
) -> Iterator[Bucket]:
    """Yield the buckets of the dense `.grad`s of `keys`. Small ones share a copy, which is written back."""
    key_of = dict(zip(tensors, keys, strict=True))
    for members in _grouped(tensors, bucket_bytes):
        buffer, matrices, copy_back = _flattened(members)
        own = [key_of[tensor] for tensor in members]
        yield Bucket(buffer, matrices, own, Sums(own, matrices), copy_back, copy_back is not None, overlaps)


def in_memory_order(tensor: Tensor) -> Tensor:
    """Return a real view of a tensor that is contiguous if the tensor is dense."""
    view = tensor.detach().permute(memory_order(tensor))
    return torch.view_as_real(view) if view.is_complex() else view


def _grouped(tensors: Sequence[Tensor], bucket_bytes: int) -> Iterator[list[Tensor]]:
    """Group the small tensors by device and dtype, in an order that is the same on all ranks."""
    small: dict[tuple[torch.device, torch.dtype], list[Tensor]] = defaultdict(list)
    nbytes: dict[tuple[torch.device, torch.dtype], int] = defaultdict(int)
    for tensor in tensors:
        if not (tensor.is_floating_point() or tensor.is_complex()):
            raise ConfigError(f"gradients must be floating-point or complex, got {tensor.dtype}")
        if 2 * tensor.nbytes > bucket_bytes:
            yield [tensor]
            continue
        kind = tensor.device, tensor.dtype
        if nbytes[kind] + tensor.nbytes > bucket_bytes:
            yield small.pop(kind)
            nbytes[kind] = 0
        small[kind].append(tensor)
        nbytes[kind] += tensor.nbytes
    yield from small.values()


def _flattened(tensors: Sequence[Tensor]) -> tuple[Tensor, list[Matrix], Callable[[], None] | None]:
    """Return a flat buffer, its matrices and, unless it is a view, a function that copies it back to the tensors."""
    views = [in_memory_order(tensor) for tensor in tensors]
    matrices: list[Matrix] = []
    offset = 0
    for tensor in tensors:
        matrices.append(matrix_of(tensor, offset))
        offset += matrices[-1].numel
    if len(views) == 1 and views[0].is_contiguous():
        return views[0].view(-1), matrices, None
    buffer = torch.cat([view.reshape(-1) for view in views])

    def copy_back() -> None:
        results = buffer.split([view.numel() for view in views])
        torch._foreach_copy_(views, [result.view(view.shape) for result, view in zip(results, views, strict=True)])

    return buffer, matrices, copy_back
