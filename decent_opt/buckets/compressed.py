"""Parameters with their public copies and pulls, cut into buckets: what a round of CPD-SGDM works on."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from decent_opt.buckets.bucket import ALL, Bucket, Fragment, flatten
from decent_opt.buckets.fused_ops import CpuSignOps, TritonOps
from decent_opt.buckets.message import payload
from decent_opt.compression import Compressor, Layout, row_of
from decent_opt.errors import ConfigError


@dataclass(frozen=True)
class Mixable:
    """A parameter and its state, all of its shape.

    Attributes:
        x: the parameter.
        copy: its public copy xhat, float32 at least.
        pull: z, of the same dtype; None with a common model, where it follows from messages.
        compressor: Q.
        remainder: of a 16-bit x, the difference to its float32 value; else None.
    """

    x: Tensor
    copy: Tensor
    pull: Tensor | None
    compressor: Compressor
    remainder: Tensor | None = None


@dataclass
class BucketState:
    """A bucket of parameters, with their copies and pulls cut in the same way."""

    bucket: Bucket
    layout: Layout
    compressor: Compressor
    copies: list[Tensor]
    corrections: list[Tensor]
    ops: CpuSignOps | TritonOps | None  # compiled code, where there is any; else torch does the same

    @property
    def bucket_id(self) -> int:
        """A number that identifies the bucket in the round, and is the same on all ranks: where it begins."""
        index, start, _ = self.bucket.spans[0]
        return (index << 40) + start

    def encoded(self, message: Tensor) -> Tensor:
        """What the compressor writes into a message; in a round about a common model more may follow."""
        return payload(message)[: self.compressor.nbytes(self.layout, self.bucket.compute_dtype)]

    def appended(self, message: Tensor) -> Tensor:
        """What follows."""
        return payload(message)[self.compressor.nbytes(self.layout, self.bucket.compute_dtype) :]


def cut(mixables: Sequence[Mixable], bucket_bytes: int, fragment: Fragment = ALL) -> list[BucketState]:
    """Cut the parameters into buckets: those of one compressor together, small ones last.

    Args:
        bucket_bytes: upper limit of the parameters that one message is about.
        turn: the part of them that is wanted.

    Raises:
        ConfigError: a copy, a pull or a remainder does not fit its parameter.
    """
    for mixable in mixables:
        _check(mixable)
    states = []
    for compressor in dict.fromkeys(m.compressor for m in mixables):
        mine = [(place, m) for place, m in enumerate(mixables) if m.compressor == compressor]
        mine.sort(key=lambda item: memory_row(item[1].x) == 1)
        rows = [memory_row(m.x) for _, m in mine]
        buckets = fragment.buckets([m.x for _, m in mine], bucket_bytes, [m.remainder for _, m in mine], rows)
        for bucket in buckets:
            runs = [(stop - start, _row(start, stop, rows[i])) for i, start, stop in bucket.spans]
            copies = cut_alike(bucket, [m.copy for _, m in mine])
            corrections = cut_alike(bucket, [m.pull for _, m in mine])
            bucket.spans = [(mine[i][0], start, stop) for i, start, stop in bucket.spans]
            layout = Layout.join(runs)
            ops = CpuSignOps.over(bucket, compressor, layout) or TritonOps.over(bucket, compressor, layout)
            states.append(BucketState(bucket, layout, compressor, copies, corrections, ops))
    return states


def cut_alike(bucket: Bucket, tensors: Sequence[Tensor | None]) -> list[Tensor]:
    """Of other tensors, one for each of the bucket's or None, the same pieces."""
    found = [(tensors[i], start, stop) for i, start, stop in bucket.spans]
    return [flatten(tensor)[0][start:stop] for tensor, start, stop in found if tensor is not None]


class Scratch:
    """Memory for one bucket at a time, allocated once for all buckets of a kind and all rounds.

    With a new tensor for each bucket the process would grow by the size of the model; with one for each round, by two
    buckets, since the messages, which are kept, take the memory that it leaves.
    """

    def __init__(self) -> None:
        self._memory: dict[object, Tensor] = {}

    def reserve(self, states: Sequence[BucketState]) -> None:
        """Allocate enough for the largest of these buckets."""
        for state in sorted(states, key=lambda state: state.bucket.numel, reverse=True):
            bucket = state.bucket
            if bucket.kind not in self._memory or len(self._memory[bucket.kind]) < bucket.numel:
                self._memory[bucket.kind] = torch.empty(bucket.numel, dtype=bucket.compute_dtype, device=bucket.device)

    def of(self, state: BucketState) -> Tensor:
        """A flat tensor of the bucket's length, with any content."""
        return self._memory[state.bucket.kind][: state.bucket.numel]


def restart(mixables: Iterable[Mixable]) -> None:
    """xhat <- x, z <- 0; right only where all workers have the same x."""
    for m in mixables:
        m.copy.copy_(m.x.detach())
        if m.remainder is not None:
            m.copy.add_(m.remainder)
        if m.pull is not None:
            m.pull.zero_()


def memory_row(tensor: Tensor) -> int:
    """Elements of a row in memory, which is one index of the outermost dimension; 1 for small tensors."""
    if tensor.is_complex():
        return 1
    order = sorted(range(tensor.dim()), key=lambda d: tensor.stride(d), reverse=True)
    return row_of([tensor.shape[d] for d in order])


def _check(mixable: Mixable) -> None:
    # Compiled code does not check lengths, and slices of a tensor that is too short raise nothing.
    x = mixable.x
    needed = (x.shape, torch.promote_types(x.dtype, torch.float32), x.device)
    for name, t in (("copy", mixable.copy), ("pull", mixable.pull), ("remainder", mixable.remainder)):
        if t is not None and (t.shape, t.dtype, t.device) != needed:
            shown = [
                f"{tuple(shape)}, {dtype}, {device}" for shape, dtype, device in (needed, (t.shape, t.dtype, t.device))
            ]
            raise ConfigError(f"{name}: a parameter of shape {tuple(x.shape)} needs one of {shown[0]}, got {shown[1]}")


def _row(start: int, stop: int, row: int) -> int:
    # A piece that was cut within a row is one row of its own.
    return row if start % row == 0 and stop - start >= row else 1
