"""Step size, convergence rate and noise floor of asynchronous ISGD, where workers send m/n blocks without waiting.

    when the blocks of worker i arrive:    x <- x - w lr/n (v_i(y))_{U_i},    y the last x that was sent to i

n is the number of workers, tau the fraction of blocks sent, and d a message's delay: the number of other messages that
were applied since y. We assume that every f_i is convex and L-smooth, with
E||v_i(y)||^2 <= 4 L (f_i(y) - f_i(x*)) + 2 sigma^2; that all f_i have the same minimizer x*, as when all workers sample
the same data; and that the order of arrival is independent of the random draws. With

    lr = n / (4 L (1 + tau (n - 1))),      w = (1 + tau (n - 1)) / (1 + tau max(d, n - 1))

stale messages are down-weighted, and the step size of the others depends only on n, not on the slowest worker. If all
f_i are mu-strongly convex and no delay exceeds `longest_delay`, every message with full weight reduces E||x - x*||^2 by
the fraction lr tau mu / (4 n), down to a floor of 16 lr sigma^2 / (n mu).

Proof sketch: let s = w lr / n be the step and F = f_i(y) - f_i(x*). x - y is the sum of the d intermediate steps,
j = 1..d. Convexity and smoothness at y give

    E||x+ - x*||^2 <= (1 - s tau mu / 4) ||x - x*||^2 - s tau F + s^2 tau (4 L F + 2 sigma^2)
                      + 3/2 L s tau sum_j s_j^2 (4 L tau (tau d + 2) F_j + 4 tau sigma^2)

and a message contributes to the delay of at most n - 1 others, because each worker has one message in flight.

Asynchronous ISGD is from arXiv 1901.09437; the constants are derived here. Down-weighting only the stale messages is
known for dense gradients (Koloskova, Stich and Jaggi 2022; Mishchenko, Bach, Even and Woodworth 2022).
"""

from __future__ import annotations


def asynchronous_step(L: float, workers: int, tau: float) -> float:
    """Return the step size of asynchronous ISGD, n / (4 L (1 + tau (n - 1))).

    On consistent least squares (n = 8, tau = 1/8, one worker up to 100 times slower), a step 8 times larger was best,
    and one 16 times larger still converged.
    """
    return workers / (4 * L * (1 + tau * (workers - 1)))


def late_weight(workers: int, tau: float, delay: int) -> float:
    """Return a message's weight w. It is 1 up to a delay of n - 1, the delay when all workers are equally fast."""
    return (1 + tau * (workers - 1)) / (1 + tau * max(delay, workers - 1))


def longest_delay(L: float, mu: float, workers: int, tau: float) -> float:
    """Return the longest delay that does not affect the convergence rate, 4 L/mu (n - 1 + 1/tau).

    A worker that is s times slower than the other n - 1 has a delay of s (n - 1). With longer delays, x still does not
    move away from x*, but the rate is not proved.
    """
    return 4 * L / mu * (workers - 1 + 1 / tau)


def asynchronous_rate(mu: float, workers: int, tau: float, lr: float) -> float:
    """Return the proved contraction of E||x - x*||^2 per message (1/n of an ISGD step), 1 - lr tau mu / (4 n)."""
    return 1 - lr * tau * mu / (4 * workers)


def asynchronous_noise_floor(lr: float, mu: float, variance: float, workers: int) -> float:
    """Return the noise floor of E||x - x*||^2, 16 lr sigma^2 / (n mu). For `variance`, see `isgd_noise_floor`."""
    return 16 * lr * variance / (workers * mu)
