"""The m/n block methods, in which each worker sends an independently sampled fraction of its gradient's blocks."""

# ruff: noqa: F401 (the names outside `__all__` are for the rest of the package)
from __future__ import annotations

from decent_opt.sparsification.estimators import EstimatorName, Piece, make_estimator
from decent_opt.sparsification.exchange import Aggregation, BlockExchange
from decent_opt.sparsification.mean import BlockMean
from decent_opt.sparsification.sampler import BlockSampler, Masks

__all__ = ["BlockMean"]
