"""One warm-started step of subspace iteration (PowerSGD, arXiv 1905.13727), in torch.

    L = mean of G V           the left factor, from each rank's gradient G and the previous basis V
    R = G^T L (L^T L)^-1      a rank's right factor, so that L R^T projects G onto the columns of L
    V = orthonormal basis of (mean of R) L^T L

Matrix products and factorizations round differently with each library, thread count and device. Unlike in PowerSGD, L
is therefore not orthonormalized: both factors of the result come straight from an all-reduce, and their product is
exact. R and V may differ between ranks by rounding.
"""

from __future__ import annotations

import torch
from torch import Tensor

from decent_opt._pinned import uploaded
from decent_opt.compression.tiles import Matrix
from decent_opt.config import shares
from decent_opt.config.shares import MAX_RANK
from decent_opt.native.passes_table import RIDGE


def rank_of(matrix: Matrix) -> int:
    """Return the rank of a matrix's factors on a fast link, or 0 if it has none."""
    return shares.rank_of(matrix.rows, matrix.columns)


def first_basis(matrix: Matrix, device: torch.device) -> Tensor:
    """Return a random V^T, which is the same on all ranks. Zeros pad it to `MAX_RANK` rows."""
    generator = torch.Generator().manual_seed(0)
    basis = torch.randn(matrix.columns, rank_of(matrix), generator=generator, dtype=torch.float32, device="cpu")
    basis = torch.cat([basis.T, basis.new_zeros(MAX_RANK - rank_of(matrix), matrix.columns)]).contiguous()
    return uploaded(basis, device)


def left_factor(sketch: Tensor) -> Tensor:
    """Return L, given the mean of G V."""
    largest = sketch.abs().amax(-2, keepdim=True).float().clamp_min(1e-30)
    return on_grid(sketch / largest)  # (rows, rank)


def dual_of(left: Tensor) -> Tensor:
    """Return L (L^T L)^-1."""
    whitening = _whitening(left)
    return left @ (whitening.mT @ whitening)


def next_basis(left: Tensor, right: Tensor, basis: Tensor) -> Tensor:
    """Return the new V. A matrix whose factors are zero or not finite keeps its `basis`."""
    directions = right.float() @ (left.mT @ left)
    directions /= directions.abs().amax(-2, keepdim=True)
    directions = directions @ _whitening(directions).mT
    return torch.where(directions.sum().isfinite(), directions, basis)


def on_grid(factor: Tensor) -> Tensor:
    """Round each row to multiples of a power of two, up to 2^10.

    Sums of four products then fit float32's 24 bits, so L R^T is exact in any order of summation, and also with TF32.
    """
    factor = factor.bfloat16().float()
    shift = factor.abs().amax(-1, keepdim=True) * 2**14
    return (factor + shift) - shift


def _whitening(columns: Tensor) -> Tensor:
    """Return the triangular T for which `columns` T^T is about orthonormal. Unlike `cholesky`, it never waits."""
    gram = columns.mT @ columns
    gram.diagonal().mul_(1 + RIDGE).add_(RIDGE)
    identity = torch.eye(len(gram), dtype=gram.dtype, device=gram.device)
    whitening: Tensor = torch.linalg.solve_triangular(torch.linalg.cholesky_ex(gram).L, identity, upper=False)
    return whitening
