"""Typed wrappers of `passes.c`. They implement `sparse/passes_reference.py`, and release the GIL."""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from ctypes import c_float, c_int, c_int64, c_void_p

import torch
from torch import Tensor

from decent_opt.config.shares import MAX_RANK
from decent_opt.native.cpu import kernel
from decent_opt.native.passes_table import Bucket, Slice, slice_table

DTYPES = (torch.float32, torch.bfloat16)
"""The dtypes of gradients that the kernels support."""


def add_and_sketch_(bucket: Bucket) -> None:
    """Run the first pass."""
    _call("add_and_sketch", bucket.table, len(bucket.entries), *_gradients(bucket), *_factors(bucket))


def project_(bucket: Bucket) -> None:
    """Run the second pass."""
    _call("project", bucket.table, len(bucket.entries), *_factors(bucket))


def deliver_(bucket: Bucket) -> None:
    """Run the third pass."""
    scratch = bucket.factors.new_empty(MAX_RANK * max(place.columns for place in bucket.places))
    arguments = *_gradients(bucket), *_factors(bucket), c_float(bucket.rate), _pointer(scratch)
    _call("deliver", bucket.table, len(bucket.entries), *arguments)
    torch.autograd.graph.increment_version(bucket.buffer)


def take_slices_(slices: Sequence[Slice], flat: Tensor) -> None:
    """Move slices of carries into a flat buffer."""
    _call("take_slices", slice_table(slices), len(slices), _pointer(flat))


def add_slices_(slices: Sequence[Slice], flat: Tensor) -> None:
    """Add a flat buffer to slices of late parts."""
    _call("add_slices", slice_table(slices), len(slices), _pointer(flat))


def _call(name: str, table: Sequence[int], count: int, *arguments: object) -> None:
    rows = array("q", table)
    kernel(name, None)(c_void_p(rows.buffer_info()[0]), c_int64(count), *arguments)


def _gradients(bucket: Bucket) -> tuple[object, ...]:
    is_half = bucket.buffer.dtype == torch.bfloat16
    return _pointer(bucket.buffer), c_int(is_half), c_float(float(bucket.loss_scale)), c_int(bucket.is_cumulative)


def _factors(bucket: Bucket) -> tuple[c_void_p, ...]:
    return _pointer(bucket.sketches), _pointer(bucket.rights), _pointer(bucket.factors)


def _pointer(tensor: Tensor) -> c_void_p:
    return c_void_p(tensor.data_ptr())
