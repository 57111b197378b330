"""Least squares and logistic regression on heterogeneous worker data, with exact solutions in float64.

    f_i(x) = (1/l) sum_j phi(a_ij . x, b_ij) + ridge/2 ||x||^2,       f = (1/n) sum_i f_i,      i in [n], j in [l]

    least squares   phi(z, b) = (z - b)^2 / 2
    logistic        phi(z, b) = log(1 + exp(-b z)),   b = -1 or 1

A sample's gradient is a scalar times its feature row, phi'(a . x, b) a, plus ridge x.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from functools import cached_property
from typing import ClassVar, Literal

import numpy as np
import torch
from torch import Tensor


@dataclass(frozen=True, eq=False)
class FiniteSum(ABC):
    """The loss of a linear model whose data is partitioned over workers.

    Attributes:
        features: a_ij, (n, l, d), float64.
        targets: b_ij, (n, l), float64.
        ridge: the weight of the l2 penalty.
    """

    features: Tensor
    targets: Tensor
    ridge: float = 0.0

    bend: ClassVar[float] = 1.0
    """The largest phi''."""

    @abstractmethod
    def phi(self, z: Tensor, b: Tensor) -> Tensor:
        """Return the elementwise loss."""

    @abstractmethod
    def slope(self, z: Tensor, b: Tensor) -> Tensor:
        """Return the elementwise first derivative phi'."""

    @abstractmethod
    def curvature(self, z: Tensor, b: Tensor) -> Tensor:
        """Return the elementwise second derivative phi''."""

    @property
    def workers(self) -> int:
        """The number of workers, n."""
        return len(self.features)

    def value(self, x: Tensor) -> float:
        """Return the objective f(x)."""
        return float(self.phi(self.features @ x, self.targets).mean() + self.ridge / 2 * x.square().sum())

    def gradients(self, x: Tensor, step: int = 0) -> Tensor:
        """Return grad f_i(x) for all workers, (n, d). `step` is ignored; it makes this a simulator's oracle."""
        slopes = self.slope(self.features @ x, self.targets)
        sums: Tensor = (slopes.unsqueeze(1) @ self.features).squeeze(1)
        return sums / slopes.shape[1] + self.ridge * x

    def gradient(self, worker: int, x: Tensor, step: int = 0) -> Tensor:
        """Return one worker's gradient, (d,), in the dtype of x."""
        rows, exact = self.features[worker], x.to(self.features)
        slopes = self.slope(rows @ exact, self.targets[worker])
        return (slopes @ rows / len(rows) + self.ridge * exact).type_as(x)

    def sample_gradients(self, x: Tensor, samples: Tensor) -> Tensor:
        """Return per-sample gradients, (k, d). Index i l + j is sample j of worker i."""
        rows = self.features.flatten(0, 1)[samples]
        slopes = self.slope(rows @ x, self.targets.flatten()[samples])
        return slopes.unsqueeze(1) * rows + self.ridge * x

    def hessian(self, x: Tensor) -> Tensor:
        """Return the Hessian of f, (d, d)."""
        rows, z = self.features.flatten(0, 1), (self.features @ x).flatten()
        weights = self.curvature(z, self.targets.flatten()) / len(rows)
        return (rows.T * weights) @ rows + self.ridge * torch.eye(len(x), dtype=x.dtype)

    @cached_property
    def optimum(self) -> Tensor:
        """The minimizer x*, (d,), computed to machine precision with Newton's method."""
        x = torch.zeros(self.features.shape[2], dtype=self.features.dtype)
        for _ in range(100):
            move = torch.linalg.solve(self.hessian(x), self.gradients(x).mean(dim=0))
            # Halve the step until f decreases. Near the optimum, changes in f are below rounding: take the full step.
            while self.value(x - move) > self.value(x) * (1 + 1e-12) + 1e-12:
                move = move / 2
            x = x - move
            if move.norm() <= 1e-15 * (1 + x.norm()):
                break
        return x

    @cached_property
    def L(self) -> float:
        """The largest smoothness constant of any f_i."""
        gram = self.features.mT @ self.features / self.features.shape[1]
        return self.bend * float(torch.linalg.eigvalsh(gram).max()) + self.ridge

    @cached_property
    def sample_L(self) -> float:
        """The largest smoothness constant of any single sample's loss."""
        return self.bend * float(self.features.square().sum(dim=2).max()) + self.ridge

    @cached_property
    def mean_L(self) -> float:
        """The smoothness constant of f, at most L."""
        rows = self.features.flatten(0, 1)
        return self.bend * float(torch.linalg.eigvalsh(rows.T @ rows / len(rows)).max()) + self.ridge

    @property
    @abstractmethod
    def mu(self) -> float:
        """The strong convexity constant of f."""


class LeastSquares(FiniteSum):
    """Least squares regression: phi(z, b) = (z - b)^2 / 2."""

    def phi(self, z: Tensor, b: Tensor) -> Tensor:
        return (z - b).square() / 2

    def slope(self, z: Tensor, b: Tensor) -> Tensor:
        return z - b

    def curvature(self, z: Tensor, b: Tensor) -> Tensor:
        return torch.ones_like(z)

    @cached_property
    def mu(self) -> float:
        """The smallest eigenvalue of the Hessian of f."""
        return float(torch.linalg.eigvalsh(self.hessian(self.features.new_zeros(self.features.shape[2]))).min())

    @cached_property
    def dissimilarity(self) -> float:
        """B = max_x (1/n) sum_i ||grad f_i(x)||^2 / ||grad f(x)||^2, if all f_i have the same minimizer."""
        _, samples, d = self.features.shape
        each = self.features.mT @ self.features / samples + self.ridge * torch.eye(d, dtype=self.features.dtype)
        inverse = torch.linalg.inv(each.mean(dim=0))
        return float(torch.linalg.eigvalsh(inverse @ (each @ each).mean(dim=0) @ inverse).max())


class Logistic(FiniteSum):
    """Logistic regression: phi(z, b) = log(1 + exp(-b z))."""

    bend: ClassVar[float] = 0.25

    def phi(self, z: Tensor, b: Tensor) -> Tensor:
        return torch.nn.functional.softplus(-b * z)

    def slope(self, z: Tensor, b: Tensor) -> Tensor:
        return -b * torch.sigmoid(-b * z)

    def curvature(self, z: Tensor, b: Tensor) -> Tensor:
        return torch.sigmoid(z) * torch.sigmoid(-z)

    @property
    def mu(self) -> float:
        """The ridge weight, which is the only strong convexity that holds globally."""
        return self.ridge


def least_squares(
    workers: int,
    samples: int,
    dimension: int,
    *,
    noise: float = 0.0,
    orthogonal: bool = False,
    heterogeneity: float = 0.0,
    kappa: float = 1.0,
    seed: int = 0,
) -> LeastSquares:
    """Return a problem with Gaussian features and targets b_ij = a_ij . x_i + noise, x_i = x* + heterogeneity * normal.

    With no noise and no heterogeneity the problem is consistent: at the planted x* every sample's gradient vanishes.

    Args:
        workers: n.
        samples: l, the number of samples per worker.
        dimension: d.
        noise: standard deviation of the targets' noise.
        orthogonal: whether to make each worker's noise orthogonal to its features. Then grad f_i(x*) = 0, but the
            per-sample gradients do not vanish. Requires l > d.
        heterogeneity: the standard deviation of the workers' optima, per coordinate.
        kappa: condition number of the rows' covariance, whose eigenvalues are logarithmically spaced.
        seed: the random seed.
    """
    rng = np.random.default_rng(seed)
    features = torch.from_numpy(rng.standard_normal((workers, samples, dimension)))
    features = features * torch.logspace(0, -np.log10(kappa) / 2, dimension, dtype=torch.float64)
    planted = torch.from_numpy(rng.standard_normal(dimension))
    own = planted + heterogeneity * torch.from_numpy(rng.standard_normal((workers, dimension)))
    rest = noise * torch.from_numpy(rng.standard_normal((workers, samples, 1)))
    if orthogonal:
        rest = rest - features @ torch.linalg.lstsq(features, rest).solution
    return LeastSquares(features, (features @ own.unsqueeze(2) + rest).squeeze(2))


def split(
    features: np.ndarray, labels: np.ndarray, workers: int, *, by: Literal["iid", "label"] = "iid", seed: int = 0
) -> tuple[Tensor, Tensor]:
    """Partition data over workers as float64 (n, l, d) and (n, l), with l = N // n. Leftover samples are dropped.

    Args:
        features: (N, d).
        labels: (N,).
        workers: n.
        by: "iid" shuffles; "label" then sorts by label, so that most workers see only one label.
        seed: the seed for shuffling.
    """
    order = np.random.default_rng(seed).permutation(len(labels))[: len(labels) // workers * workers]
    if by == "label":
        order = order[np.argsort(labels[order], kind="stable")]
    a = torch.from_numpy(np.asarray(features, dtype=np.float64)[order])
    b = torch.from_numpy(np.asarray(labels, dtype=np.float64)[order])
    return a.view(workers, -1, a.shape[1]), b.view(workers, -1)


def logistic(features: Tensor, labels: Tensor, kappa: float) -> Logistic:
    """Return an l2-regularized logistic regression whose ridge weight gives the condition number L / mu = kappa.

    Args:
        features: (n, l, d).
        labels: (n, l), -1 or 1.
        kappa: above 1.
    """
    return Logistic(features, labels, Logistic(features, labels).L / (kappa - 1))


def breast_cancer() -> tuple[np.ndarray, np.ndarray]:
    """Return scikit-learn's breast cancer dataset: standardized features (569, 30) and labels -1 or 1 (569,)."""
    from sklearn.datasets import load_breast_cancer

    features, labels = load_breast_cancer(return_X_y=True)
    return (features - features.mean(axis=0)) / features.std(axis=0), 2.0 * labels - 1.0
