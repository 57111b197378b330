"""Buckets of parameters with their public copies and consensus terms, on which compressed rounds operate."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from decent_opt.compression import Compressor, Layout, row_of
from decent_opt.errors import ConfigError
from decent_opt.local_steps.cpd.fused_ops import CpuSignOps, TritonOps, TritonSignOps
from decent_opt.replica.bucket import ALL, Bucket, Fragment


@dataclass(frozen=True)
class Mixable:
    """A parameter and its state for compressed rounds. All tensors have the parameter's shape.

    Attributes:
        x: the parameter.
        copy: its public copy xhat, in at least float32.
        pull: the consensus term z, in the dtype of `copy`.
        compressor: the compressor Q.
        remainder: the difference between a 16-bit x and its float32 value, or None.
    """

    x: Tensor
    copy: Tensor
    pull: Tensor
    compressor: Compressor
    remainder: Tensor | None = None


@dataclass
class BucketState:
    """A bucket of parameters, with their public copies and consensus terms split into the same pieces."""

    bucket: Bucket
    layout: Layout
    compressor: Compressor
    copies: list[Tensor]
    corrections: list[Tensor]
    ops: CpuSignOps | TritonSignOps | TritonOps | None  # fused kernels, or None to fall back to torch operations

    @property
    def bucket_id(self) -> int:
        """An ID derived from where the bucket starts. It is unique within a round and the same on all ranks."""
        index, start, _ = self.bucket.spans[0]
        return (index << 40) + start


def cut(mixables: Sequence[Mixable], bucket_bytes: int, fragment: Fragment = ALL) -> list[BucketState]:
    """Split parameters into buckets, grouped by compressor and with small tensors last in each group.

    Args:
        bucket_bytes: the maximum uncompressed size of the parameters in one message.
        fragment: the fragment whose buckets are built.

    Raises:
        ConfigError: if a public copy, consensus term or remainder does not match its parameter.
    """
    for mixable in mixables:
        _check(mixable)
    states = []
    for compressor in dict.fromkeys(m.compressor for m in mixables):
        group = [(index, m) for index, m in enumerate(mixables) if m.compressor == compressor]
        group.sort(key=lambda item: memory_row(item[1].x) == 1)
        rows = [memory_row(m.x) for _, m in group]
        buckets = fragment.buckets([m.x for _, m in group], bucket_bytes, [m.remainder for _, m in group], rows)
        for bucket in buckets:
            runs = [(stop - start, _row(start, stop, rows[i])) for i, start, stop in bucket.spans]
            copies = bucket.cut_alike([m.copy for _, m in group])
            corrections = bucket.cut_alike([m.pull for _, m in group])
            bucket.spans = [(group[i][0], start, stop) for i, start, stop in bucket.spans]
            layout = Layout.join(runs)
            ops = (
                CpuSignOps.over(bucket, compressor, layout)
                or TritonSignOps.over(bucket, compressor, layout)
                or TritonOps.over(bucket, compressor, layout)
            )
            states.append(BucketState(bucket, layout, compressor, copies, corrections, ops))
    return states


class Scratch:
    """Scratch memory for one bucket at a time, shared by all buckets of a kind and by all rounds.

    Allocating a tensor per bucket would grow the process by the size of the model. Allocating one per round would grow
    it by two buckets, because the long-lived messages take over the freed memory.
    """

    def __init__(self) -> None:
        self._memory: dict[object, Tensor] = {}

    def reserve(self, states: Sequence[BucketState]) -> None:
        """Allocate enough memory for the largest of these buckets."""
        for state in sorted(states, key=lambda state: state.bucket.numel, reverse=True):
            bucket = state.bucket
            if bucket.kind not in self._memory or len(self._memory[bucket.kind]) < bucket.numel:
                self._memory[bucket.kind] = torch.empty(bucket.numel, dtype=bucket.compute_dtype, device=bucket.device)

    def of(self, state: BucketState) -> Tensor:
        """Return an uninitialized flat tensor of the bucket's length."""
        return self._memory[state.bucket.kind][: state.bucket.numel]


def restart(mixables: Iterable[Mixable]) -> None:
    """Reset the public copies and consensus terms: xhat <- x, z <- 0.

    This is correct only if all workers have the same x.
    """
    for m in mixables:
        m.copy.copy_(m.x.detach())
        if m.remainder is not None:
            m.copy.add_(m.remainder)
        m.pull.zero_()


def memory_row(tensor: Tensor) -> int:
    """Return the number of elements per index of the outermost dimension in memory, or 1 for small tensors."""
    if tensor.is_complex():
        return 1
    order = sorted(range(tensor.dim()), key=lambda d: tensor.stride(d), reverse=True)
    return row_of([tensor.shape[d] for d in order])


def _check(mixable: Mixable) -> None:
    # The kernels do not check lengths, and slicing a tensor that is too short does not raise.
    x = mixable.x
    needed = (x.shape, torch.promote_types(x.dtype, torch.float32), x.device)
    for name, t in (("copy", mixable.copy), ("pull", mixable.pull), ("remainder", mixable.remainder)):
        if t is not None and (t.shape, t.dtype, t.device) != needed:
            actual = (t.shape, t.dtype, t.device)
            wanted, got = (f"{tuple(shape)}, {dtype}, {device}" for shape, dtype, device in (needed, actual))
            raise ConfigError(
                f"{name} of a parameter of shape {tuple(x.shape)} must have the shape, dtype and device {wanted}, got "
                f"{got}"
            )


def _row(start: int, stop: int, row: int) -> int:
    # A piece that was split inside a row is treated as a single row.
    return row if start % row == 0 and stop - start >= row else 1
