"""Typed wrappers of `passes.c`. They implement `sparse/passes_reference.py`, and release the GIL."""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from ctypes import c_float, c_int, c_int64, c_void_p

import torch
from torch import Tensor

from decent_opt.config.shares import MAX_RANK
from decent_opt.native.cpu import kernel
from decent_opt.native.passes_table import Group, Slice, slice_table

DTYPES = (torch.float32, torch.bfloat16)
"""The dtypes of gradients that the kernels support."""


def sketch_(group: Group) -> None:
    """Run the first pass."""
    _call("sketch", group.table, len(group.entries), *_arguments(group), _pointer(group.counts))


def project_(group: Group) -> None:
    """Run the second pass."""
    _call("project", group.table, len(group.entries), *_arguments(group))


def deliver_(group: Group, spread: int) -> None:
    """Run the third pass."""
    scratch = group.factors.new_empty(MAX_RANK * max(place.columns for place in group.places))
    _call("deliver", group.table, len(group.entries), *_arguments(group), c_int64(spread), _pointer(scratch))
    torch.autograd.graph.increment_version([entry.gradient for entry in group.entries])


def take_slices_(slices: Sequence[Slice], flat: Tensor) -> None:
    """Move slices of carries into a flat buffer."""
    _call("take_slices", slice_table(slices), len(slices), _pointer(flat))


def add_slices_(slices: Sequence[Slice], flat: Tensor) -> None:
    """Add a flat buffer to slices of late parts."""
    _call("add_slices", slice_table(slices), len(slices), _pointer(flat))


def _call(name: str, table: Sequence[int], count: int, *arguments: object) -> None:
    rows = array("q", table)
    kernel(name, None)(c_void_p(rows.buffer_info()[0]), c_int64(count), *arguments)


def _arguments(group: Group) -> tuple[object, ...]:
    is_half = group.entries[0].gradient.dtype == torch.bfloat16
    buffers = map(_pointer, (group.sketches, group.rights, group.factors))
    return c_int(is_half), c_float(float(group.loss_scale)), *buffers


def _pointer(tensor: Tensor) -> c_void_p:
    return c_void_p(tensor.data_ptr())
