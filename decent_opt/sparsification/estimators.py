"""Three estimators of the mean gradient from the m/n blocks that the workers send.

Worker i has the gradient g_i, draws the blocks U_i and sends q_i = (v_i)_{U_i}. All workers receive S = sum_i q_i.

    unbiased           v_i = g_i           gradient = (m / k n) S
    error feedback     v_i = g_i + e_i     gradient = (1 / n) S                e_i <- v_i - q_i
    control variate    v_i = g_i - h_i     gradient = hbar + (m / k n) S       h_i <- h_i + q_i;  hbar <- hbar + S / n

The first is ISGD (IBCD with exact gradients) and the third is ISEGA, both from "99% of Distributed Optimization is a
Waste of Time" (arXiv 1901.09437). The second is EF-SGD (Karimireddy et al. 2019) with a compressor that keeps k of m
blocks, and therefore the fraction k / m of a vector.

If the workers' noise is independent, the unbiased estimator has up to m / k times the variance of a mean of full
gradients. Use it where gradients vanish at the optimum, and otherwise use error feedback, which discards nothing. A
control variate also works without vanishing gradients, because h_i learns worker i's gradient at the optimum. With
noisy gradients, however, it learns the noise as well.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import ClassVar, Literal, get_args

import torch
from torch import Tensor

from decent_opt.errors import ConfigError

EstimatorName = Literal["unbiased", "error_feedback", "control_variate"]
type Memory = dict[str, Tensor]
"""A worker's estimator state for one tensor: flat tensors by name, in at least float32, initially zero."""


@dataclass
class Piece:
    """The working buffers of one tensor or flat vector during a step. All are flat and have the same length.

    Attributes:
        v: g_i before `prepare`, and v_i after it.
        memory: The estimator's state for this tensor; see `Estimator.memories`.
        q: The blocks of v that were sent, with zeros elsewhere. It is set only for estimators that have state.
        total: S before `finish`, and the estimated gradient after it.
    """

    v: Tensor
    memory: Memory = field(default_factory=dict)
    q: Tensor | None = None
    total: Tensor | None = None


class Estimator(ABC):
    """Base class of the gradient estimators. Their state is kept in each `Piece`, not in the estimator."""

    memories: ClassVar[tuple[str, ...]] = ()
    """The names of the state tensors that each worker keeps and saves for every tensor."""

    @abstractmethod
    def prepare(self, pieces: Sequence[Piece]) -> None:
        """Replace each piece's gradient g_i by the vector v_i to be sparsified, in place."""

    @abstractmethod
    def finish(self, pieces: Sequence[Piece], scale: float, workers: int, bad: Tensor) -> None:
        """Replace each piece's `total` by the estimated gradient in place, and update the estimator's state.

        Args:
            pieces: The pieces, with v, q and total set.
            scale: The factor m / k.
            workers: The number of workers n.
            bad: A boolean scalar that is true if any sent value is not finite. No worker updates its state then.
        """


class Unbiased(Estimator):
    """Stateless estimator whose expectation is the mean of the g_i."""

    def prepare(self, pieces: Sequence[Piece]) -> None:
        pass

    def finish(self, pieces: Sequence[Piece], scale: float, workers: int, bad: Tensor) -> None:
        torch._foreach_mul_([_given(piece.total) for piece in pieces], scale / workers)


class ErrorFeedback(Estimator):
    """Estimator that adds unsent values to the next gradient. Its residual e_i is as large as the parameters."""

    memories = ("residuals",)

    def prepare(self, pieces: Sequence[Piece]) -> None:
        torch._foreach_add_([piece.v for piece in pieces], [piece.memory["residuals"] for piece in pieces])

    def finish(self, pieces: Sequence[Piece], scale: float, workers: int, bad: Tensor) -> None:
        for piece in pieces:
            residual = piece.memory["residuals"]
            torch.where(bad, residual, piece.v - _given(piece.q), out=residual)
        torch._foreach_div_([_given(piece.total) for piece in pieces], workers)


class ControlVariate(Estimator):
    """Estimator that sends the difference to a control variate. h_i and hbar are each as large as the parameters."""

    memories = ("control_variates", "mean_control_variates")

    def prepare(self, pieces: Sequence[Piece]) -> None:
        torch._foreach_sub_([piece.v for piece in pieces], [piece.memory["control_variates"] for piece in pieces])

    def finish(self, pieces: Sequence[Piece], scale: float, workers: int, bad: Tensor) -> None:
        for piece in pieces:
            own, mean = (piece.memory[name] for name in self.memories)
            total = _given(piece.total)
            new_mean = mean.add(total, alpha=1 / workers)
            total.mul_(scale / workers).add_(mean)  # the old mean
            torch.where(bad, mean, new_mean, out=mean)
            torch.where(bad, own, own + _given(piece.q), out=own)


_ESTIMATORS: dict[str, Estimator] = {
    "unbiased": Unbiased(),
    "error_feedback": ErrorFeedback(),
    "control_variate": ControlVariate(),
}


def make_estimator(name: EstimatorName) -> Estimator:
    """Return the estimator with the given name.

    Raises:
        ConfigError: If the name is unknown.
    """
    if name not in _ESTIMATORS:
        raise ConfigError(f"estimator must be one of {', '.join(get_args(EstimatorName))}, got {name!r}")
    return _ESTIMATORS[name]


def _given(tensor: Tensor | None) -> Tensor:
    assert tensor is not None
    return tensor
