"""The choice between the C, Triton and torch code of the passes that `passes_reference.py` defines."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

import torch
from torch import Tensor

from decent_opt.config.shares import MAX_RANK
from decent_opt.native import cpu, gpu, passes_cpu, passes_gpu
from decent_opt.native.passes_table import Bucket, Entry, Slice
from decent_opt.sparse import passes_reference


class Passes(Protocol):
    """A module that implements the passes. None of them waits for a GPU."""

    def add_and_sketch_(self, bucket: Bucket) -> None: ...
    def project_(self, bucket: Bucket) -> None: ...
    def deliver_(self, bucket: Bucket) -> None: ...
    def take_slices_(self, slices: Sequence[Slice], flat: Tensor) -> None: ...
    def add_slices_(self, slices: Sequence[Slice], flat: Tensor) -> None: ...


def passes_for(device: torch.device, dtype: torch.dtype) -> Passes:
    """Return the fastest implementation for gradients of this dtype."""
    if device.type == "cpu" and dtype in passes_cpu.DTYPES and cpu.available():
        return passes_cpu
    if has_kernels(device, dtype):
        return passes_gpu
    return passes_reference


def has_kernels(device: torch.device, dtype: torch.dtype) -> bool:
    """Return whether the Triton kernels are usable on `device`. The first call compiles and tests them."""
    return dtype in passes_gpu.DTYPES and gpu.usable(device, _SelfTest(dtype))


@dataclass(frozen=True)
class _SelfTest:
    """Compares the Triton kernels for this dtype with the torch code on the CPU.

    It may run in a DDP hook: it uses only the current stream, for which it waits, and no peer or global random state.
    """

    dtype: torch.dtype

    def __call__(self, device: torch.device) -> bool:
        expected = self._sample(torch.device("cpu"))
        found = self._sample(device)
        with torch.autocast("cpu", enabled=False):
            own_expected, shared_expected = _run(passes_reference, expected, means=expected)
            own, shared = _run(passes_gpu, found, means=expected)
        # Sums differ in their order, which can move a bfloat16 result to its neighbor.
        is_close = all((a - b).norm() <= 2**-7 * b.norm() for a, b in zip(own, own_expected, strict=True))
        return is_close and all(map(torch.equal, shared, shared_expected))

    def _sample(self, device: torch.device) -> Bucket:
        """Return an aligned matrix in its first backward pass, and one with a mask and odd rows in its second."""
        entries = []
        offset = 0
        for rows, columns, rank, is_repeated in ((passes_gpu.PROJECT_ROWS + 3, 24, 4, False), (19, 37, 2, True)):
            values = gpu.random(3 * rows + MAX_RANK, columns, device)
            carry, late, if_skipped = (part.bfloat16() for part in values[MAX_RANK:].chunk(3))
            late[:, ::5].zero_()
            rate = values.new_full((), 0.4)
            entries.append(Entry(offset, rank, False, is_repeated, carry, late, if_skipped, values[:MAX_RANK], rate))
            offset += rows * columns
        buffer = gpu.random(1, offset, device)[0].flip(0).to(self.dtype)
        buffer[entries[1].offset :: 5].zero_()
        return Bucket(buffer, entries, rate=2 / 9, loss_scale=3.0, is_cumulative=True)


def _run(passes: Passes, bucket: Bucket, means: Bucket) -> tuple[list[Tensor], list[Tensor]]:
    """Run all passes with another bucket's factors as the means. Return a rank's own results, and the shared ones."""
    passes.add_and_sketch_(bucket)
    own = [bucket.sketches.clone()]
    bucket.sketches.copy_(means.sketches)
    passes.project_(bucket)
    own.append(bucket.rights.clone())
    bucket.rights.copy_(means.rights)
    passes.deliver_(bucket)

    flat = bucket.rights.new_empty(100 * len(bucket.entries))
    passes.take_slices_([Slice(24, 124, entry.carry, entry.if_skipped) for entry in bucket.entries], flat)
    own.append(flat)
    arrived = gpu.random(1, len(flat), flat.device)[0].bfloat16()
    passes.add_slices_([Slice(24, 124, entry.late) for entry in bucket.entries], arrived)

    shared = [bucket.buffer]
    for entry in bucket.entries:
        own += [tensor for tensor in (entry.carry, entry.if_skipped, entry.basis) if tensor is not None]
        shared += entry.late, entry.rate
    return [tensor.cpu().float() for tensor in own], [tensor.cpu() for tensor in shared]
