"""Step sizes, convergence rates and slowdowns of the m/n block methods: IBCD, ISGD, ISAGA, IASGD and ISEGA.

Each of n workers sends k of m blocks, which it samples independently at every step; tau = k / m. The methods are from
"99% of Distributed Optimization is a Waste of Time" (arXiv 1901.09437). The constants are rederived here unless a
function says otherwise, and may differ from the published ones by small factors. Throughout,

    f = (1/n) sum_i f_i is mu-strongly convex;  each f_i is convex and L-smooth;
    E||(1/n) sum_i (g_i)_{U_i}||^2 = tau^2 ||mean g||^2 + tau (1 - tau) / n * (1/n) sum_i ||g_i||^2     (*)

All results follow from (*), which requires independent sampling: with one mask shared by all workers, the second term
is n times larger.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from math import sqrt

# -- IBCD: x <- x - lr/n sum_i (grad f_i(x))_{U_i} -------------------------------------------------------------------


def ibcd_step(L: float, workers: int, tau: float, mean_L: float | None = None) -> float:
    """Return the step size of IBCD, n / (tau n L_f + (1 - tau) L).

    Convergence is proved if all f_i have the same minimizer x*. Otherwise IBCD stalls at a distance from x* that grows
    with the step size.

    Args:
        L: The largest smoothness constant of any f_i.
        workers: n.
        tau: k / m.
        mean_L: L_f, the smoothness constant of f, if it is known to be below L. The default is L, which gives the step
            size n / (L (tau n + 1 - tau)), or 1 / L at tau = 1.
    """
    return workers / (tau * workers * (L if mean_L is None else mean_L) + (1 - tau) * L)


def ibcd_slowdown(workers: int, tau: float, spread: float = 1.0) -> float:
    """Return IBCD's iteration count relative to gradient descent with step size 1 / L_f: 1 + L/L_f (1 - tau) / (tau n).

    With `spread` 1 this is (tau n + 1 - tau) / (tau n), or 2 - 1/n at tau = 1/n, so at most twice as many iterations. A
    shared mask would need 1 / tau times as many.

    Args:
        workers: n.
        tau: k / m.
        spread: L / L_f, between 1 and n: how much smoother f is than the least smooth f_i. Use 1 to compare with
            gradient descent with step size 1 / L.
    """
    return 1 + spread * (1 - tau) / (tau * workers)


def ibcd_rate(L: float, mu: float, workers: int, tau: float) -> float:
    """Return the proved contraction of E||x - x*||^2 per IBCD step, 1 - mu lr tau, with lr from `ibcd_step`."""
    return 1 - mu * tau * ibcd_step(L, workers, tau)


# -- ISGD: the same with stochastic gradients ------------------------------------------------------------------------


def isgd_step(L: float, workers: int, tau: float) -> float:
    """Return the largest step size for which the bound of ISGD holds, 1 / (L (tau + 2/n)).

    L refers to a single sample's loss: E||v_i(x)||^2 <= 4 L D_i(x, x*) + 2 sigma^2 (expected smoothness).
    """
    return 1 / (L * (tau + 2 / workers))


def isgd_noise_floor(lr: float, mu: float, variance: float, workers: int) -> float:
    """Return the noise floor of ISGD, 2 lr sigma^2 / (n mu). The rest of E||x - x*||^2 decays as (1 - lr tau mu)^t.

    At a fixed effective step size s = lr tau, the floor is 2 s sigma^2 / (tau n mu). With tau = 1/n it equals that of a
    single worker, so the variance reduction from averaging over n workers is lost.

    Args:
        lr: The step size, at most `isgd_step`.
        mu: The strong convexity constant of f.
        variance: sigma^2 = (1/n) sum_i E||v_i(x*)||^2. With heterogeneous data, this includes ||grad f_i(x*)||^2.
        workers: n.
    """
    return 2 * lr * variance / (workers * mu)


def isgd_decreasing_steps(L: float, mu: float, workers: int, tau: float) -> Callable[[int], float]:
    """Return a step size schedule for ISGD under which the noise decays as 1/t.

    lr_t = 1 / (a + c t) for t = 0, 1, ..., with a = 2 L (tau + 2/n) and c = mu tau / 4. c < mu tau suffices for
    E||x_t - x*||^2 = O(sigma^2 / (tau n mu^2 t)).
    """
    a, c = 2 / isgd_step(L, workers, tau), mu * tau / 4
    return lambda t: 1 / (a + c * t)


# -- ISAGA: variance reduction with a table of per-sample gradients --------------------------------------------------


def isaga_step(L: float, workers: int, tau: float) -> float:
    """Return the usual step size of ISAGA, 1 / (L (3/n + tau)).

    L refers to a single sample's loss. This is a rule of thumb, and is not derived here.
    """
    return 1 / (L * (3 / workers + tau))


def isaga_safe_step(L: float, workers: int, tau: float) -> float:
    """Return the step size of ISAGA for which `isaga_rate` is proved, 1 / (L (6/n + tau))."""
    return 1 / (L * (6 / workers + tau))


def isaga_rate(mu: float, tau: float, lr: float, refresh: float) -> float:
    """Return the proved contraction per ISAGA step, 1 - min(lr tau mu, rho / 2).

    Args:
        mu: The strong convexity constant of f.
        tau: k / m.
        lr: The step size, at most `isaga_safe_step`.
        refresh: rho, the probability that a table entry is refreshed in a step. With N samples shared by all workers,
            it is about n tau / N. With l local samples per worker, it is 1 / l if the whole row is refreshed, and
            tau / l if only the sent blocks are. If kappa is small compared with N, rho determines the rate instead of
            kappa, and sparsification costs a factor of 1 / tau.
    """
    return 1 - min(lr * tau * mu, refresh / 2)


# -- ISEGA: one control variate per worker ---------------------------------------------------------------------------


def isega_step(L: float, workers: int, tau: float) -> float:
    """Return the step size of ISEGA for which `isega_rate` is proved, 1 / (L (1 + 6 (1 - tau) / (tau n))).

    The proof makes no assumption about grad f_i(x*).
    """
    return 1 / (L * (1 + 6 * (1 - tau) / (tau * workers)))


def isega_practical_step(L: float, workers: int, tau: float) -> float:
    """Return a larger step size for ISEGA, 1 / (L (1 + omega/n)) with omega = 1/tau - 1.

    It is not proved, but converged in every experiment. At tau = 1/n it is at least 1 / (2 L).
    """
    return 1 / (L * (1 + (1 / tau - 1) / workers))


def isega_rate(mu: float, tau: float, lr: float) -> float:
    """Return ISEGA's proved contraction of ||x - x*||^2 plus the errors of the h_i, max(1 - lr mu, 1 - tau/2).

    The iteration count is therefore of the order of kappa (1 + 6 (1 - tau) / (tau n)) + 2 / tau. The second term is
    negligible if kappa is well above n, and is the cost of sparsification otherwise.
    """
    return max(1 - lr * mu, 1 - tau / 2)


# -- IASGD: Nesterov's acceleration under strong growth --------------------------------------------------------------


def sparsified_growth(growth: float, workers: int, tau: float) -> float:
    """Return the strong growth constant of the sparsified stochastic gradient, 1 - 1/n + rho / (tau n).

    It bounds E||g||^2 / ||grad f||^2 for g = 1/(tau n) sum_i (v_i)_{U_i}.

    Args:
        growth: rho, the constant of each v_i. The v_i are independent, with E v_i = grad f and
            E||v_i||^2 <= rho ||grad f||^2 (all workers see all data). At tau = 1/n the result is at most 1 + rho.
        workers: n.
        tau: k / m.
    """
    return 1 - 1 / workers + growth / (tau * workers)


def sparsified_dissimilarity(dissimilarity: float, workers: int, tau: float) -> float:
    """Return the strong growth constant for exact gradients v_i = grad f_i, which is 1 + B (1 - tau) / (tau n) by (*).

    B bounds (1/n) sum_i ||grad f_i(x)||^2 / ||grad f(x)||^2. It exists only if all f_i have the same minimizer, and is
    often far above 1 even then.
    """
    return 1 + dissimilarity * (1 - tau) / (tau * workers)


@dataclass(frozen=True)
class NesterovConstants:
    """The constants of accelerated SGD. With an unbiased gradient g at z, one step is:

        z = alpha v + (1 - alpha) w;    w <- z - eta g;    v <- beta v + (1 - beta) z - gamma eta g

    Attributes:
        eta: The step size.
        alpha: The weight of v in z.
        beta: The decay of v.
        gamma: The step size of v relative to that of w.
    """

    eta: float
    alpha: float
    beta: float
    gamma: float


def nesterov_constants(L: float, mu: float, growth: float) -> NesterovConstants:
    """Return the constants of accelerated SGD under strong growth, E||g||^2 <= rho ||grad f||^2.

    The method is from Vaswani, Bach and Schmidt (2019), and the constants are rederived here. With eta = 1 / (rho L)
    and theta = sqrt(mu eta / rho) = sqrt(mu / L) / rho,

        alpha = theta / (1 + theta),  beta = 1 - theta,  gamma = 1 / sqrt(mu eta rho)

    and ||v - x*||^2 + (2/mu) (f(w) - f*) contracts by 1 - theta per step. L is the smoothness constant of f. Compared
    with the rho L/mu iterations of plain SGD, this gains a factor of sqrt(L/mu). Compared with the L/mu of exact
    gradient descent, it gains only sqrt(L/mu) / rho, so a large rho cancels the benefit of acceleration.
    """
    eta = 1 / (growth * L)
    theta = sqrt(mu * eta / growth)
    return NesterovConstants(eta, alpha=theta / (1 + theta), beta=1 - theta, gamma=1 / sqrt(mu * eta * growth))
