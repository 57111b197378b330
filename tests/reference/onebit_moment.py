"""Reference implementation of Adam's second moment in 1-bit sync: the local estimate and its periodic averaging.

Row k of every matrix belongs to worker k, n is the number of workers, and all products are elementwise. The constants
are repeated here on purpose: tests compare this file with the distributed code, so it must not import from that code.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from tests.reference.rules import AdamW

SHORT_RAMP = 8  # steps
LONG_RAMP = 24  # steps
SLOW_RAMP = 256  # steps
TABLES_FROM = 17  # the step whose round finds the tables with rare rows


# -- the local estimate ----------------------------------------------------------------------------------------------


class EstimateWeights(NamedTuple):
    """The weights of one update of the second moment, V <- of_v V + of_m M^2 + of_g G^2."""

    of_v: float
    of_m: float
    of_g: float


def estimate_weights(n: int, t: int, betas: tuple[float, float], pull: float, ramp: int) -> EstimateWeights:
    """Return the weights with which V estimates the square of the workers' mean gradient.

        V <- r V + (1 - r) (1 - b2^t) c (M / (1 - b1^t))^2         reweight the history while w falls
        V <- b2 V + (1 - b2) (c M^2 + (w - c noise) G^2)           Adam's update, with the estimate in place of G^2

    Args:
        n: the number of workers.
        t: the number of steps taken before this one, at least 1. M is the first moment after these steps.
        betas: Adam's b1 and b2.
        pull: the fraction of the way to the workers' mean that M moves in each step.
        ramp: the number of steps in which w falls from 1 to its final value.
    """
    b1, b2 = betas

    # w is the weight of the gradient's variance, and r is the factor by which w falls in this step.
    w = n ** (-1.125 * min(1, t / ramp))
    r = w / n ** (-1.125 * min(1, (t - 1) / ramp))

    # M holds this fraction of the variance. The part in which workers differ decays faster, because of the pull.
    noise_of_mean = (1 - b1) ** 2 / (1 - b1**2)
    noise_of_difference = (1 - b1) ** 2 / (1 - (b1 * (1 - pull)) ** 2)
    noise = noise_of_mean / n + noise_of_difference * (1 - 1 / n)

    # c is the weight of M^2. It is capped so that G^2 supplies at least half of w.
    c = min(1 - w, w / (2 * noise))

    history = (1 - r) * (1 - b2**t) / (1 - b1**t) ** 2
    return EstimateWeights(of_v=b2 * r, of_m=c * (b2 * history + 1 - b2), of_g=(1 - b2) * (w - c * noise))


def gradients_are_noise(M: Tensor) -> bool:
    """Return whether the workers' first moments have almost nothing in common, judged by at most 1024 columns."""
    n, d = M.shape
    stride = d // 1024 + 1
    if stride % 2 == 0:
        stride += 1
    sample = M[:, ::stride]

    # The agreement is 1 for identical rows and 1 / n for independent noise. Columns of zeros do not count.
    agreement = sample.mean(dim=0) ** 2 / (sample**2).mean(dim=0)
    return float(agreement.nanmean()) < 1 / n + 0.1 * (1 - 1 / n)


@dataclass
class MeanSquareAdamW(AdamW):
    """AdamW whose second moment estimates the square of the workers' mean gradient.

    `GlobalModelSimulator` also averages the second moments of this rule. The learning rate must be a single number.

    Attributes:
        pull: the option `momentum_pull`.
        ramp: the length of the ramp of `estimate_weights`, as chosen so far.
        first_lr: the learning rate of the first step.
        tables: the tables with rare rows, each as a matrix of the columns that hold its elements.
    """

    pull: float = 0.0
    ramp: int = LONG_RAMP
    first_lr: float = 0.0
    tables: Sequence[Tensor] = ()

    def step(self, X: Tensor, G: Tensor) -> Tensor:
        """Return X after one local step of every worker."""
        # The first step is plain AdamW. The ramp is short if the gradients are noise. Otherwise it is slow on two
        # workers, and on more it is short if the warm-up starts at 0.
        if self.steps == 0:
            X = super().step(X, G)
            self.first_lr = float(self.lr)
            if gradients_are_noise(self.state["m"]):
                self.ramp = SHORT_RAMP
            elif len(X) == 2:
                self.ramp = SLOW_RAMP
            elif self.first_lr == 0:
                self.ramp = SHORT_RAMP
            return X

        # A learning rate above the first one also indicates a warm-up.
        if self.lr > self.first_lr and self.ramp == LONG_RAMP:
            self.ramp = SHORT_RAMP

        b1 = self.betas[0]
        M = self.state["m"]
        V = self.state["v"]
        weights = estimate_weights(len(X), self.steps, self.betas, self.pull, self.ramp)
        self.state["v"] = weights.of_v * V + weights.of_m * M**2 + weights.of_g * G**2

        # Tables with rare rows have no momentum correction. A row that V does not remember gets 1 / n of the weight.
        for table in self.rare_tables():
            of_v, of_m, of_g = estimate_weights(len(X), self.steps, self.betas, 0.0, self.ramp)
            added = of_g * G[:, table] ** 2
            h = V[:, table].sum(dim=2, keepdim=True) / added.sum(dim=2, keepdim=True)
            factor = ((h + 1 / len(X)) / (h + 1)).nan_to_num(nan=1.0)
            self.state["v"][:, table] = of_v * V[:, table] + of_m * M[:, table] ** 2 + factor * added

        self.state["m"] = b1 * M + (1 - b1) * G
        self.steps += 1
        return self.move(X, self.corrected_v())

    def rare_tables(self) -> Sequence[Tensor]:
        """Return `tables` once the workers have found them."""
        return self.tables if self.steps >= TABLES_FROM else ()


# -- the periodic averaging ------------------------------------------------------------------------------------------


def synced_columns(round: int, size: int) -> slice:
    """Return the columns of a bucket whose second moments are averaged in a round, counted from 0."""
    count = round + 1
    if count in (4, 8, 16, 32):
        return slice(0, size)
    if count < 64:
        return slice(0, 0)
    part = count % 64
    return slice(size * part // 64, size * (part + 1) // 64)


def round_to_log_code(values: Tensor, grid: float) -> Tensor:
    """Return float32 values as they arrive in the 8-bit logarithmic code.

    The code has 255 levels, 8 for each factor of 2, and anything below them arrives as 0. The top level is the largest
    value, shifted by up to half a level; `grid` selects the shift.
    """
    golden_ratio = (5**0.5 - 1) / 2
    shift = (grid * golden_ratio) % 1 - 0.5
    top = values.max() * 2 ** (shift / 8)
    level = (8 * (values / top).double().log2()).round().clamp(max=0)
    return torch.where(level > -255, top * (2 ** (level / 8)).float(), 0.0)


def exchange_second_moments(V_hat: Tensor, bucket_sizes: list[int], round: int) -> tuple[Tensor, Tensor]:
    """Return what each worker sends of its bias-corrected second moment, and the mean that it receives.

    Both are float32, as on the wire, and are 0 in the columns that this round does not average.
    """
    n = len(V_hat)
    sent = torch.zeros_like(V_hat, dtype=torch.float32)
    mean = torch.zeros_like(sent)
    for bucket in torch.arange(V_hat.shape[1]).split(bucket_sizes):
        columns = bucket[synced_columns(round, len(bucket))]
        if len(columns) == 0:
            continue
        rows = torch.stack([round_to_log_code(row, round) for row in V_hat[:, columns].float()])
        sent[:, columns] = rows
        if n == 2:
            # Two workers swap their messages, so the mean is not encoded a second time.
            mean[:, columns] = rows.flip(0).lerp(rows, 0.5)
        else:
            # The reducer adds the rows in rank order and encodes the mean on a grid of its own.
            total = torch.zeros_like(rows[0])
            for row in rows:
                total = total.add(row, alpha=1 / n)
            mean[:, columns] = round_to_log_code(total, round * 2**0.5)
    return sent, mean


def apply_mean_second_moment(V: Tensor, sent: Tensor, mean: Tensor, weight: float) -> Tensor:
    """Return V + weight (mean - sent), or V itself where the mean is 0.

    Rounding may have made `sent` too large, so the update does not take V below half of the weighted mean.
    """
    averaged = V + weight * (mean - sent).to(V.dtype)
    floor = torch.minimum(V, weight / 2 * mean)
    return torch.where(mean > 0, torch.maximum(averaged, floor), V)
