"""The choice between the C, Triton and torch code of the passes that `passes_reference.py` defines."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

import torch
from torch import Tensor

from decent_opt.config.shares import MAX_RANK
from decent_opt.native import cpu, gpu, passes_cpu, passes_gpu
from decent_opt.native.passes_table import Entry, Group, Slice
from decent_opt.sparse import passes_reference


class Passes(Protocol):
    """A module that implements the passes. None of them waits for a GPU."""

    def sketch_(self, group: Group) -> None: ...
    def project_(self, group: Group) -> None: ...
    def deliver_(self, group: Group, spread: int) -> None: ...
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

    def _sample(self, device: torch.device) -> Group:
        """Return an aligned matrix, and one with odd rows and zeros."""
        entries = []
        for rows, columns, rank in ((passes_gpu.PROJECT_ROWS + 3, 24, 4), (19, 37, 2)):
            values = gpu.random(3 * rows + MAX_RANK, columns, device)
            gradient, carry, late = values[MAX_RANK:].chunk(3)
            tensors = values[:MAX_RANK], carry.bfloat16(), late.bfloat16()
            entries.append(Entry(gradient.to(self.dtype), rank, *tensors, slices=7, latest=2))
        entries[1].gradient.view(-1)[::5].zero_()
        entries[1].gradient[:, 3].zero_()
        return Group(entries, loss_scale=3.0)


def _run(passes: Passes, group: Group, means: Group) -> tuple[list[Tensor], list[Tensor]]:
    """Run all passes with another group's factors as the means. Return a rank's own results, and the exact ones."""
    passes.sketch_(group)
    own = [group.sketches.clone()]
    group.sketches.copy_(means.sketches)
    passes.project_(group)
    own.append(group.rights.clone())
    group.rights.copy_(means.rights)
    passes.deliver_(group, spread=6)

    carries = [entry.carry for entry in group.entries if entry.carry is not None]
    lates = [entry.late for entry in group.entries if entry.late is not None]
    flat = group.rights.new_empty(100 * len(group.entries))
    passes.take_slices_([Slice(24, 124, carry) for carry in carries], flat)
    arrived = gpu.random(1, len(flat), flat.device)[0].bfloat16()
    passes.add_slices_([Slice(24, 124, late) for late in lates], arrived)

    own += [flat, *carries, *(entry.basis for entry in group.entries)]
    exact = [group.counts, *lates, *(entry.gradient for entry in group.entries)]
    return [tensor.cpu().float() for tensor in own], [tensor.cpu() for tensor in exact]
