"""Typed wrappers of `passes.c`. They take the arguments of `collectives/sparse/passes.py`, and release the GIL."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from ctypes import c_float, c_int, c_int64, c_void_p

import torch
from torch import Tensor
from torch.nn.functional import pad

from decent_opt.native.cpu import kernel

DTYPES = (torch.float32, torch.bfloat16)
"""The dtypes of gradients that the kernels support."""

_RANK = 4


def add_and_sketch_(
    carries: Sequence[Tensor], gradients: Sequence[Tensor], bases: Tensor, loss_scale: float
) -> tuple[Tensor, Tensor]:
    """Run `passes.add_and_sketch_`."""
    rows, columns = carries[0].shape
    sketches = bases.new_empty(len(carries), rows, _RANK)
    counts = bases.new_empty(len(carries), 2)
    scratch = bases.new_empty(columns, dtype=torch.int32)
    transposed = _padded(bases).mT.contiguous()
    for carry, gradient, *places in zip(carries, gradients, *map(_rows, (transposed, sketches, counts)), strict=True):
        own = *_gradient(gradient), c_float(1 / loss_scale), _pointer(carry)
        kernel("add_and_sketch", None)(c_int64(rows), c_int64(columns), *own, *places, _pointer(scratch))
    return sketches[:, :, : bases.shape[2]], counts


def project_out_(
    carries: Sequence[Tensor], lates: Sequence[Tensor], left: Tensor, dual: Tensor, is_dense: Tensor
) -> Tensor:
    """Run `passes.project_out_`."""
    rows, columns = carries[0].shape
    factors = _padded(left), _padded(dual), left.new_empty(len(carries), _RANK, columns)
    for carry, late, *own in zip(carries, lates, *map(_rows, factors), _flags(is_dense), strict=True):
        kernel("project_out", None)(c_int64(rows), c_int64(columns), _pointer(carry), _pointer(late), *own)
    return factors[2][:, : left.shape[2]].mT.bfloat16()


def deliver_(
    gradients: Sequence[Tensor],
    lates: Sequence[Tensor],
    left: Tensor,
    right: Tensor,
    rates: Tensor,
    is_dense: Tensor,
    is_stale: Tensor,
    loss_scale: float,
) -> None:
    """Run `passes.deliver_`."""
    rows, columns = lates[0].shape
    factors = _padded(left), _padded(right).mT.contiguous()
    numbers = map(c_float, rates.flatten().tolist()), _flags(is_dense), _flags(is_stale)
    for gradient, late, *own in zip(gradients, lates, *map(_rows, factors), *numbers, strict=True):
        matrices = *_gradient(gradient), _pointer(late)
        kernel("deliver", None)(c_int64(rows), c_int64(columns), *matrices, *own, c_float(loss_scale))
    torch.autograd.graph.increment_version(gradients)


def _padded(factors: Tensor) -> Tensor:
    return pad(factors, (0, _RANK - factors.shape[2])).contiguous()


def _rows(stack: Tensor) -> Iterator[c_void_p]:
    """Return the address of each matrix of a stack."""
    return map(c_void_p, range(stack.data_ptr(), stack.data_ptr() + stack.nbytes, stack.nbytes // len(stack)))


def _flags(flags: Tensor) -> Iterator[c_int]:
    return map(c_int, flags.flatten().tolist())


def _gradient(gradient: Tensor) -> tuple[c_void_p, c_int]:
    return _pointer(gradient), c_int(gradient.dtype == torch.bfloat16)


def _pointer(tensor: Tensor) -> c_void_p:
    return c_void_p(tensor.data_ptr())
