"""Reference implementation of asynchronous ISGD, for any order of arrival of the workers' messages.

The master applies one message at a time and replies only to its sender, so a slow worker blocks no one
(arXiv 1901.09437). An order is a sequence of worker indices; `arrivals` generates it for workers of different speeds.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator, Sequence

from torch import Tensor

from decent_opt.simulation.blocks import Gradients, Mask
from decent_opt.theory import late_weight


def arrivals(seconds: Sequence[float]) -> Iterator[int]:
    """Yield workers forever in their order of arrival, if all start at time 0 and i takes `seconds[i]` per gradient.

    Ties go to the lower index. t messages take about t / sum_i (1 / seconds[i]) seconds.
    """
    due = [(duration, worker) for worker, duration in enumerate(seconds)]
    heapq.heapify(due)
    while True:
        now, worker = due[0]
        heapq.heapreplace(due, (now + seconds[worker], worker))
        yield worker


class AsynchronousISGD:
    """Simulates asynchronous ISGD. When the blocks of worker i arrive:

        x <- x - w lr/n (v_i(y_i))_{U_i};    y_i <- x

    w is the `theory.late_weight` of the number of messages applied since y_i was sent to worker i. The worker's random
    draws are indexed by the number of messages that y_i includes, which never repeats for a worker.

    Args:
        x0: the initial point, (d,).
        gradients: the gradient oracle.
        workers: n.
        mask: which blocks are sent.
        tau: the exact value of k / m.
        lr: the step size; see `theory.asynchronous_step`.
        order: the workers, in the order in which their blocks arrive.

    Attributes:
        x: the master's iterate, (d,).
        steps: the number of messages applied so far. n of them correspond to one step of ISGD.
        sent: the mean number of values that a worker has sent.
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
        order: Iterable[int],
    ) -> None:
        self.x = x0.clone()
        self.gradients, self.workers, self.mask, self.tau, self.lr = gradients, workers, mask, tau, lr
        self.order = iter(order)
        self.steps, self.sent = 0, 0.0
        self.known = [self.x] * workers  # y_i
        self.held = [0] * workers  # messages in y_i

    def step(self) -> None:
        """Apply the next message."""
        i = next(self.order)
        U = self.mask(i, self.held[i]).to(self.x)
        v = self.gradients(self.known[i], self.held[i] + 1)[i]
        w = late_weight(self.workers, self.tau, self.steps - self.held[i])
        self.x = self.x - w * self.lr / self.workers * U * v
        self.steps += 1
        self.sent += float(U.sum()) / self.workers
        self.known[i], self.held[i] = self.x, self.steps
