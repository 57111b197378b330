"""Reference implementations of the block methods with control variates: ISEGA and ISAGA.

IBCD stalls if grad f_i(x*) is not zero. ISEGA keeps one vector h_i per worker that converges to grad f_i(x*), and
sends differences from it. ISAGA keeps a table of per-sample gradients. The notation is that of `blocks`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal

from torch import Tensor

from decent_opt.simulation.blocks import BlockSimulator, Gradients, Mask, draw_samples
from decent_opt.simulation.finite_sums import FiniteSum

Prox = Callable[[Tensor, float], Tensor]
"""prox(y, lr) = argmin_x R(x) + ||x - y||^2 / (2 lr)."""


def no_prox(y: Tensor, lr: float) -> Tensor:
    """Apply the proximal operator of R = 0, which is the identity."""
    return y


class ISEGA(BlockSimulator):
    """Simulates ISEGA, which sends blocks of the difference between a gradient and a control variate h_i.

        send D_i = (grad f_i(x) - h_i)_{U_i};  g = hbar + 1/(tau n) sum_i D_i;  x <- prox(x - lr g);  h_i <- h_i + D_i

    g uses hbar = (1/n) sum_i h_i from before the step, and 1/tau multiplies D_i only in g. The h_i start at 0.

    Args:
        x0: the initial point, (d,).
        gradients: the gradient oracle.
        workers: n.
        mask: which blocks are sent.
        tau: the exact value of k / m.
        lr: the step size, see `theory.isega_step`.
        prox: the proximal operator of a regularizer R that is added to f.
    """

    def __init__(
        self,
        x0: Tensor,
        gradients: Gradients,
        workers: int,
        mask: Mask,
        *,
        tau: float,
        lr: float,
        prox: Prox = no_prox,
    ) -> None:
        super().__init__(x0, workers, mask)
        self.gradients = gradients
        self.tau, self.lr, self.prox = tau, lr, prox
        self.H = x0.new_zeros(workers, len(x0))

    def update(self, U: Tensor) -> None:
        D = U * (self.gradients(self.x, self.steps + 1) - self.H)
        g = self.H.mean(dim=0) + D.mean(dim=0) / self.tau
        self.x = self.prox(self.x - self.lr * g, self.lr)
        self.H = self.H + D


class ISAGA(BlockSimulator):
    """Simulates ISAGA with local data and one gradient table per worker.

        v_i = grad f_ij(x) - a_ij + abar_i;  x <- x - lr/n sum_i (v_i)_{U_i};  a_ij <- grad f_ij(x)

    Each worker draws j from its own l samples, and stores their latest gradients a_ij, whose mean is abar_i. The method
    converges to x* only if grad f_i(x*) = 0 for all i; the per-sample gradients need not vanish.

    Args:
        x0: the initial point, (d,).
        problem: the data.
        mask: which blocks are sent.
        lr: the step size, see `theory.isaga_step`.
        refresh: "full" updates all of a_ij, which costs no traffic because the table is local. "masked" updates only
            the blocks that are sent.
        seed: the seed for drawing samples.
    """

    def __init__(
        self,
        x0: Tensor,
        problem: FiniteSum,
        mask: Mask,
        *,
        lr: float,
        refresh: Literal["full", "masked"] = "full",
        seed: int = 0,
    ) -> None:
        super().__init__(x0, problem.workers, mask)
        self.problem, self.lr, self.refresh, self.seed = problem, lr, refresh, seed
        self.table = x0.new_zeros(problem.features.shape)

    def update(self, U: Tensor) -> None:
        n, samples, _ = self.table.shape
        rows = self.table.flatten(0, 1)
        drawn = draw_samples(n, samples, self.seed, self.steps + 1)
        drawn = drawn + samples * drawn.new_tensor(range(n))
        G = self.problem.sample_gradients(self.x, drawn)
        V = G - rows[drawn] + self.table.mean(dim=1)
        self.x = self.x - self.lr * (U * V).mean(dim=0)
        rows[drawn] = G if self.refresh == "full" else G.where(U > 0, rows[drawn])


class SharedISAGA(BlockSimulator):
    """Simulates ISAGA with shared data and a single gradient table.

        v_i = grad f_j(x) - a_j + abar;  x <- x - lr/n sum_i (v_i)_{U_i};  (a_j)_{U_i} <- (grad f_j(x))_{U_i}

    Each worker draws j from all N samples. The table updates only the blocks of a_j that are sent. Nothing is assumed
    about the gradients at x*.

    Args:
        x0: the initial point, (d,).
        problem: the data. Its partition over workers is ignored.
        mask: which blocks are sent.
        lr: the step size, see `theory.isaga_step`.
        seed: the seed for drawing samples.
    """

    def __init__(self, x0: Tensor, problem: FiniteSum, mask: Mask, *, lr: float, seed: int = 0) -> None:
        super().__init__(x0, problem.workers, mask)
        self.problem, self.lr, self.seed = problem, lr, seed
        self.table = x0.new_zeros(problem.targets.numel(), len(x0))

    def update(self, U: Tensor) -> None:
        drawn = draw_samples(self.workers, len(self.table), self.seed, self.steps + 1)
        G = self.problem.sample_gradients(self.x, drawn)
        V = G - self.table[drawn] + self.table.mean(dim=0)
        self.x = self.x - self.lr * (U * V).mean(dim=0)
        # Update elementwise, because two workers may have drawn the same sample and sent different blocks of it.
        worker, coordinate = U.nonzero(as_tuple=True)
        self.table[drawn[worker], coordinate] = G[worker, coordinate]
