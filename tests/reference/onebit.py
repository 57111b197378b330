"""Reference implementation of `topology="common"`, in matrix form. Its default with AdamW is 1-bit sync.

Row k of X is the model of worker k, and C is the global model, which all n workers hold. After the local steps:

    Q_k = Q(X_k - C)                            workers send their compressed difference
    d = rate mean_k Q_k;    u <- mu u + d       the reducer averages, with Nesterov momentum mu
    s <- s + d + mu u                           s is the reducer's error-feedback residual
    b = gain Q(s);    s <- s - b                the reducer broadcasts the compressed residual
    C <- C + b;    late_k = b - Q_k             late_k is the pending correction of worker k
    X <- X + late                               at once in a blocking round, in the next round if overlapped

`GlobalModelSimulator.mix` is one round, and `onebit_moment.py` has Adam's second moment. Neither file imports
arithmetic or constants from the distributed code. They do not model parameters that are exactly 0 or have no gradient,
gradient clipping, non-finite values, or weights that are set between steps.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from decent_opt.topology import make_topology
from tests.reference.compressed import CompressedSimulator
from tests.reference.matrix import Gradient
from tests.reference.onebit_moment import MeanSquareAdamW, apply_mean_second_moment, exchange_second_moments
from tests.reference.rules import SGDM, AdamW


class GlobalModelSimulator(CompressedSimulator):
    """Simulate workers that synchronize through a global model.

    The arguments are those of `CompressedSimulator`, with gamma 1. For the reducer's message, the operator is called
    with worker n. `one_bit_sync` builds the package's default for AdamW.

    Attributes:
        waiting: the number of initial rounds that block.
        momentum_pull, outer_rate, owner_momentum: the options of the same names.
        signs: whether the operator is sign compression.
        gain: the gain of sign compression. Only the reducer applies it, so the operator itself must have none.
        bucket_sizes: the number of columns in each bucket; by default there is one bucket.
        copies: the global model C, repeated in every row. It starts at x0, and restarts at X after the warm-up and
            after an exact average.
        late: the pending corrections.
        owed: the reducers' residual s.
    """

    waiting = 64
    momentum_pull = 0.0
    outer_rate = 1.0
    owner_momentum = 0.0
    signs = False
    gain = 1.0
    bucket_sizes: Sequence[int] = ()
    _last_round = 0  # the step after which the last round took place

    @classmethod
    def one_bit_sync(
        cls, x0: Tensor, gradient: Gradient, adamw: AdamW, *, workers: int, bucket_sizes: Sequence[int]
    ) -> GlobalModelSimulator:
        """Return the simulation of `onebit` with its preset for AdamW.

        Args:
            x0: the initial parameters, (d,).
            gradient: the gradient oracle.
            adamw: the hyperparameters. They are copied, so a schedule must set `rule.lr` of the result.
            workers: n.
            bucket_sizes: the number of parameters in each bucket. A bucket is compressed as one flat tensor.
        """

        def sign(worker: int, x: Tensor, round: int) -> Tensor:
            chunks = [chunk for bucket in x.split(list(bucket_sizes)) for chunk in bucket.split(256)]
            return torch.cat([chunk.abs().mean().copysign(chunk) for chunk in chunks])

        rule = MeanSquareAdamW(adamw.lr, adamw.betas, adamw.eps, adamw.weight_decay, pull=0.4)
        simulator = cls(x0, gradient, rule, make_topology("complete", workers), sign, gamma=1.0, period=1)
        simulator.waiting = min(max(64, workers**2), 256)
        simulator.momentum_pull = rule.pull
        simulator.signs = True
        simulator.gain = 1.35
        simulator.bucket_sizes = bucket_sizes
        return simulator

    def restart(self, X: Tensor) -> None:
        """Set the global model to X, and clear the pending corrections, the residual and the momenta of the rounds."""
        self.copies = X
        self.late = torch.zeros_like(X)
        self.owed = torch.zeros_like(X[0])
        self.u = torch.zeros_like(X[0])
        self.U = torch.zeros_like(X)
        self._moments_in_flight: tuple[Tensor, Tensor, int] | None = None  # sent, mean, step

    def mix(self, W: Tensor) -> None:
        """Run one round."""
        round = self.rounds - 1
        if self.is_exact:
            # An exact average includes the pending corrections and the residual.
            if self.order == "paper":
                self.X = self.X + self.part(self.late, round - 1)
            self.X = self.X + self.owed
            super().mix(W)
        elif self._is_blocking:
            # Send, wait for the answer, and apply it.
            self.send(round)
            self._send_second_moments(round)
            self.arrive(self.X + self.gamma * self.part(self.pull(W), round))
            self._apply_second_moments()
            self.late = torch.zeros_like(self.late)
        else:
            # Apply the answer to the previous round, then send. The new answer arrives during the next step.
            self._apply_second_moments()
            self.arrive(self.X + self.gamma * self.part(self.pull(W), round - 1))
            self.send(round)
            self._send_second_moments(round)
        self._last_round = self.steps

    def receive(self, Q: Tensor) -> None:
        """Reduce the workers' messages Q, and update the global model and the pending corrections."""
        n = len(Q)
        mu = self.owner_momentum * min(1, self.steps / 256)
        d = self.outer_rate * Q.mean(dim=0)
        self.u = mu * self.u + d
        self.owed = self.owed + d + mu * self.u

        if n == 2 and not mu:
            # Two workers swap their messages, so both know the exact mean.
            b = self.owed
        elif self._leads:
            # The reducer anticipates that the next mean will equal this one.
            b = min(self.gain, 0.8) * self.operator(n, self.owed + d, self.rounds - 1)
        elif self._corrects_adam and n > 4:
            b = min(self.gain, 1.25) * self.operator(n, self.owed, self.rounds - 1)
        else:
            b = min(self.gain, 1.35) * self.operator(n, self.owed, self.rounds - 1)

        self.owed = self.owed - b
        self.copies = self.copies + b
        self.late = b - Q

    def pull(self, W: Tensor) -> Tensor:
        """Correct the workers' momentum, and return what to add to X: the pending correction and a look-ahead."""
        p = self.steps - max(self._last_round, self.warmup_steps)

        if self.momentum_pull and isinstance(self.rule, SGDM):
            # U is a decaying sum of past corrections. It offsets the momentum that only this worker has.
            decay = self.rule.momentum**p
            look_ahead = self.momentum_pull * decay * (self.U + 0.4 * self.late)
            self.U = decay * self.U + self.late
            return self.late + look_ahead

        if self.momentum_pull and isinstance(self.rule, AdamW):
            b1 = self.rule.betas[0]
            lr = torch.as_tensor(self.rule.lr, dtype=self.X.dtype)
            k = max(2, len(W) ** 0.5)

            # Adam's step is -lr M / sqrt(V), so late tells how far the mean first moment is from this worker's.
            distance = torch.where(lr > 0, self.late / (p * lr), 0.0).clamp(-3 * k, 3 * k)
            move = min(self.momentum_pull, 0.5 * (1 - b1**self.steps)) * distance
            if isinstance(self.rule, MeanSquareAdamW):
                for table in self.rule.rare_tables():
                    move[:, table] = 0

            # The correction must not make |M| grow beyond k sqrt(V).
            M = self.rule.state["m"]
            root = self.rule.corrected_v().sqrt()
            limit = torch.maximum(M.abs(), k * root)
            self.rule.state["m"] = (M - root * move).clamp(-limit, limit)

            if not self._is_blocking:
                return self.late + 1.7 * b1 * lr * move  # one step was already taken with the uncorrected moment
            if self._leads:
                return self.late + 0.7 * b1 * lr * move  # 1-bit updates lag behind a steady direction

        return self.late

    def _send_second_moments(self, round: int) -> None:
        """Exchange the second moments that are due in this round."""
        if isinstance(self.rule, MeanSquareAdamW):
            bucket_sizes = list(self.bucket_sizes) or [self.X.shape[1]]
            sent, mean = exchange_second_moments(self.rule.corrected_v(), bucket_sizes, round)
            self._moments_in_flight = (sent, mean, self.steps)

    def _apply_second_moments(self) -> None:
        """Replace the second moments that each worker sent last by the workers' mean."""
        if isinstance(self.rule, MeanSquareAdamW) and self._moments_in_flight is not None:
            sent, mean, sent_at = self._moments_in_flight
            self._moments_in_flight = None

            # The messages are bias-corrected, and what they describe has decayed in the steps since.
            b2 = self.rule.betas[1]
            weight = (1 - b2**sent_at) * b2 ** (self.steps - sent_at)
            self.rule.state["v"] = apply_mean_second_moment(self.rule.state["v"], sent, mean, weight)

    @property
    def _is_blocking(self) -> bool:
        return self.order == "fresh" or self.rounds <= self.waiting

    @property
    def _corrects_adam(self) -> bool:
        return bool(self.momentum_pull) and isinstance(self.rule, AdamW)

    @property
    def _leads(self) -> bool:
        return self._corrects_adam and self.signs and self._is_blocking and len(self.X) > 4
