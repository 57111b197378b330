"""The three passes of `fresh_and_late.py` over whole matrices: in C on a CPU, and otherwise in torch.

Each takes contiguous matrices of one shape, and float32 stacks of their factors, (matrices, rows or columns, rank).
Carries and late parts are bfloat16. Only `deliver_` must give the same bits in all implementations.

Unless a matrix `is_dense`, L R^T counts as zero where its late part is. No slice has had a nonzero there, as with a
mask. Late parts are the same on all ranks, and do not change between the second pass and the third.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from decent_opt.native import cpu, passes_cpu


def add_and_sketch_(
    carries: Sequence[Tensor], gradients: Sequence[Tensor], bases: Tensor, loss_scale: Tensor | float
) -> tuple[Tensor, Tensor]:
    """Apply carry += gradient / `loss_scale`, and return carry V and two counts per gradient.

    They are its nonzeros, and its elements outside the rows and columns that are all zero.
    """
    if _uses_c(gradients[0]):
        return passes_cpu.add_and_sketch_(carries, gradients, bases, float(loss_scale))
    sums = stacked(gradients)
    nonzeros = sums.abs().sign_()  # Sums of floats are much faster than those of booleans.
    by_row = nonzeros.sum(2)
    counts = torch.stack([by_row.sum(1), by_row.sign().sum(1) * nonzeros.sum(1).sign_().sum(1)], dim=1)
    del nonzeros
    if is_scaled(loss_scale):
        sums /= loss_scale
    torch._foreach_add_(sums.unbind(), list(carries))
    torch._foreach_copy_(list(carries), sums.unbind())
    return sums @ bases, counts


def project_out_(
    carries: Sequence[Tensor], lates: Sequence[Tensor], left: Tensor, dual: Tensor, is_dense: Tensor
) -> Tensor:
    """Return R = carry^T `dual` in bfloat16, and apply carry -= L R^T. What is not finite then becomes zero."""
    if _uses_c(carries[0]):
        return passes_cpu.project_out_(carries, lates, left, dual, is_dense)
    sums = stacked(carries)
    right = (sums.mT @ dual).bfloat16()
    sums.sub_(_product(left, right.float(), lates, is_dense)).nan_to_num_(0, 0, 0)
    torch._foreach_copy_(list(carries), sums.unbind())
    return right


def deliver_(
    gradients: Sequence[Tensor],
    lates: Sequence[Tensor],
    left: Tensor,
    right: Tensor,
    rates: Tensor,
    is_dense: Tensor,
    is_stale: Tensor,
    loss_scale: Tensor | float,
) -> None:
    """Run `take_shares_`, and overwrite each gradient with (L R^T + share) `loss_scale`. L R^T must be exact."""
    if _uses_c(gradients[0]):
        passes_cpu.deliver_(gradients, lates, left, right, rates, is_dense, is_stale, float(loss_scale))
        return
    values = _product(left, right, lates, is_dense).add_(take_shares_(lates, rates, is_stale))
    if is_scaled(loss_scale):
        values *= loss_scale
    torch._foreach_copy_(list(gradients), values.unbind())


def take_shares_(lates: Sequence[Tensor], rates: Tensor, is_stale: Tensor) -> Tensor:
    """Zero the stale late parts, and move a share out of each. All operations are elementwise and round once."""
    late = stacked(lates).masked_fill_(is_stale, 0)
    shares = late * rates
    torch._foreach_copy_(list(lates), late.sub_(shares).unbind())
    return shares


def stacked(matrices: Sequence[Tensor]) -> Tensor:
    """Return a float32 copy of the matrices."""
    stack = matrices[0].new_empty((len(matrices), *matrices[0].shape), dtype=torch.float32)
    torch._foreach_copy_(stack.unbind(), list(matrices))
    return stack


def is_scaled(loss_scale: Tensor | float) -> bool:
    """Return whether the script uses a loss scale, without reading it from the device."""
    return isinstance(loss_scale, Tensor) or loss_scale != 1


def _product(left: Tensor, right: Tensor, lates: Sequence[Tensor], is_dense: Tensor) -> Tensor:
    return (left @ right.mT).masked_fill_(torch.stack(list(lates)).eq(0).logical_and_(~is_dense), 0)


def _uses_c(matrix: Tensor) -> bool:
    return matrix.is_cpu and matrix.dtype in passes_cpu.DTYPES and cpu.available()
