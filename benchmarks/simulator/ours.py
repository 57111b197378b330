"""The package's methods, vectorized over workers. `tests/benchmarks/test_simulator.py` compares them with the package.

Compressors and constants are the package's; the weights of the second-moment estimate are those of the reference
implementation. There are no buckets, and second moments are sent without rounding.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from benchmarks.simulator.local import B1, B2, Workers
from benchmarks.simulator.task import HIDDEN, SIZES
from decent_opt.algorithms.onebit import sgd_momentum
from decent_opt.algorithms.onebit.algorithm import MOMENTUM_RAMP
from decent_opt.algorithms.onebit.first_moment import (
    BOUND,
    FEW_WORKERS,
    MAX_PULL,
    longest,
    lookahead_factor,
    max_reducer_gain,
    uses_lookahead,
)
from decent_opt.algorithms.onebit.second_moment import Weights, prepare_
from decent_opt.algorithms.onebit.second_moment_sync import span
from decent_opt.buckets.compressed_allreduce import LOOKAHEAD_GAIN
from decent_opt.compression import ArgMax, Key, Layout, make_compressor
from decent_opt.config.default_exchange import (
    DEFAULT_EXCHANGE,
    DEFAULT_EXCHANGE_WITH_ADAM,
    DEFAULT_EXCHANGE_WITH_SGD,
    SPARSE_EXCHANGE,
    WAITING_ROUNDS,
    slow_exchange,
    waiting_rounds,
)
from decent_opt.simulation.common_moment import SHORT_RAMP, SLOW_RAMP, estimate_weights
from decent_opt.topology import make_topology
from decent_opt.worker.clip_grad import DOUBT, FIRST_STEPS, SPIKE

CHUNK = 256


def signs(D: Tensor, chunk: int = CHUNK) -> Tensor:
    """Compress each element to its sign, scaled by the mean magnitude of its chunk."""
    chunks = D.reshape(-1, chunk)
    return chunks.abs().mean(dim=1, keepdim=True).copysign(chunks).view_as(D)


class Neighbours(Workers):
    """CPD-SGDM with sign compression, the default for optimizers other than Adam and SGD."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.copies, self.W = self.X.clone(), torch.tensor(make_topology("auto", self.n).matrix(0)).float()

    def exchange(self) -> None:
        self.X += DEFAULT_EXCHANGE["gamma"] * (self.W @ self.copies - self.copies)
        pieces = (self.X - self.copies).split(SIZES, dim=1)
        self.copies += torch.cat([signs(piece, min(4096, piece.shape[1])) for piece in pieces], dim=1)
        self.bits += (int(self.W[0].count_nonzero()) - 1) * (1 + 32 / 4096)


class Sparse(Workers):
    """A global model with argmax compression. Each step sends one of `period` parts of the model."""

    gain, momentum, order, waiting = 1.0, 0.0, "paper", WAITING_ROUNDS

    def __init__(self, *args: Any, period: int = 1, outer_rate: float = SPARSE_EXCHANGE["outer_rate"]) -> None:
        super().__init__(*args)
        self.period, self.outer_rate, self.C = period, outer_rate, self.X[0].clone()
        ends = [len(self.C) // CHUNK * part // period * CHUNK for part in range(period + 1)]
        self.parts = list(map(slice, ends, ends[1:]))
        self.s, self.u = torch.zeros_like(self.C), torch.zeros_like(self.C)
        self.late: list[tuple[slice, Tensor]] = []

    def exchange(self) -> None:
        if self.late:
            self.mix(*self.late.pop())
        part = self.parts[(self.t - 1) % self.period]
        q, bits = self.compressed(self.X[:, part] - self.C[part])
        d, mu = self.outer_rate * q.mean(dim=0), self.momentum * min(1, self.t / MOMENTUM_RAMP)
        self.s[part] += d + mu * self.u[part].mul_(mu).add_(d)
        b = self.s[part].clone() if self.n == 2 and not mu else self.answer(self.s[part], d)
        self.s[part] -= b
        self.C[part] += b
        self.late.append((part, b - q))
        self.bits += 2 * (1 - 1 / self.n) * (bits + self.send_moments(part)) / len(self.C)
        if self.waits:
            self.mix(*self.late.pop())

    def answer(self, s: Tensor, d: Tensor) -> Tensor:
        return self.gain * self.compressed(s[None])[0][0]

    @property
    def waits(self) -> bool:
        return self.order == "fresh" or self.t <= self.waiting

    def compressed(self, D: Tensor) -> tuple[Tensor, float]:
        """Return each row after compression and decompression, and the bits of one message."""
        Q, argmax, layout = torch.zeros_like(D), ArgMax(), Layout.of(D.shape[1:])
        for q, d in zip(Q, D, strict=True):
            argmax.decode_add_(q, layout, argmax.compress(d), 1.0, Key())
        return Q, 8 * argmax.nbytes(layout, D.dtype)

    def send_moments(self, part: slice) -> int:
        """Exchange the second moments of a part, if the method does so, and return the bits that they add."""
        return 0

    def mix(self, part: slice, late: Tensor) -> None:
        self.X[:, part] += late

    def average(self) -> Tensor:
        x = self.X.mean(dim=0) + self.s
        for part, late in self.late:
            x[part] += late.mean(dim=0)
        return x


class Signs(Sparse):
    """A global model with sign compression."""

    def compressed(self, D: Tensor) -> tuple[Tensor, float]:
        return signs(D), D.shape[1] * (1 + 32 / CHUNK)


class Slow(Signs):
    """The 1-bit sync with outer momentum, which `period="auto"` selects on slow links."""

    def __init__(self, *args: Any, period: int = 8, momentum: float | None = None, order: str = "paper") -> None:
        super().__init__(*args, period=period)
        rule = slow_exchange(self.n, period)
        self.order, self.outer_rate = order, rule.get("outer_rate", 1.0)
        self.gain = make_compressor(rule["compressor"]).gain
        self.momentum = rule["owner_momentum"] if momentum is None else momentum


class Clipping(Signs):
    """Clips by an estimate of the mean gradient's norm. Noise is estimated only for the tensors marked in `pulled`."""

    pulled: Sequence[bool] = [True] * len(SIZES)

    def norms(self, G: Tensor) -> Tensor:
        pairs = zip(G.split(SIZES, dim=1), self.m.split(SIZES, dim=1), self.pulled, strict=True)
        noise = sum(g.norm(dim=1) ** 2 - ((g * m).sum(dim=1) / m.norm(dim=1)) ** 2 for g, m, has in pairs if has)
        norm = (G.norm(dim=1) ** 2 - (1 - 1 / self.n) * (1 - DOUBT ** (self.t - 1)) * noise.nan_to_num()).sqrt()
        if self.t > FIRST_STEPS + 1:
            norm = torch.where(norm > SPIKE * self.norm, norm, self.norm.lerp(norm, 1 / 4).minimum(2 * norm))
        self.norm = norm
        return norm[:, None]


class Drifting(Clipping):
    """The 1-bit sync with SGD's momentum correction, the default for SGD."""

    gain = make_compressor(DEFAULT_EXCHANGE_WITH_SGD["compressor"]).gain
    waiting = DEFAULT_EXCHANGE_WITH_SGD["waiting_rounds"]

    def __init__(self, *args: Any, period: int = 1, pull: float = DEFAULT_EXCHANGE_WITH_SGD["momentum_pull"]) -> None:
        super().__init__(*args, period=period, outer_rate=1.0)
        self.pull, self.U = pull, torch.zeros_like(self.X)

    def norms(self, G: Tensor) -> Tensor:
        return super().norms(G) if self.n > FEW_WORKERS else G.norm(dim=1, keepdim=True)

    def mix(self, part: slice, late: Tensor) -> None:
        u, decay = self.U[:, part], B1**self.period
        self.X[:, part] += late + self.pull * decay * (u + sgd_momentum.AHEAD * late)
        u.mul_(decay).add_(late)


class Common(Clipping):
    """The 1-bit sync with averaged second moments and momentum correction, the default for Adam."""

    gain, sends_signs = make_compressor(DEFAULT_EXCHANGE_WITH_ADAM["compressor"]).gain, True

    def __init__(self, *args: Any, period: int = 1, order: str = "paper", waiting: int | None = None) -> None:
        super().__init__(*args, period=period, outer_rate=1.0)
        self.order, self.waiting = order, waiting_rounds(self.n, pulled=True) if waiting is None else waiting
        self.gain = min(self.gain, max_reducer_gain(self.n))
        self.heard: list[tuple[Tensor, Tensor]] = []
        self.pulled = [self.optimizer == "adamw" or i not in HIDDEN for i in range(len(SIZES))]
        pulls = DEFAULT_EXCHANGE_WITH_ADAM["momentum_pull"] * torch.tensor(self.pulled)
        self.pull = pulls.repeat_interleave(torch.tensor(SIZES))

    def before_step(self, G: Tensor) -> None:
        if self.t > 1:
            pull = DEFAULT_EXCHANGE_WITH_ADAM["momentum_pull"] / self.period
            rows = ([row for piece in whole.split(SIZES, dim=1) for row in piece] for whole in (self.a, self.m, G))
            ramp = SLOW_RAMP if self.n == 2 else SHORT_RAMP
            of_v, of_m, of_g = estimate_weights(self.n, self.t - 1, (B1, B2), pull, ramp)
            # Adam's update a <- B2 a + (1 - B2) G^2 follows, so take it out of the weights.
            prepare_(*rows, Weights(of_v / B2, of_m / B2, (of_g - (1 - B2)) / B2), None)

    def answer(self, s: Tensor, d: Tensor) -> Tensor:
        if self.sends_signs and uses_lookahead(self.n, not self.waits):
            return LOOKAHEAD_GAIN * signs(s + d)
        return super().answer(s, d)

    def send_moments(self, part: slice) -> int:
        if self.heard:
            Tensor.add_(*self.heard.pop(), alpha=B2).clamp_(min=0)
        v = self.a[:, part][:, span((self.t - 1) // self.period, part.stop - part.start)]
        if self.waits:
            v.copy_(v.mean(dim=0))
        else:
            self.heard.append((v, v.mean(dim=0) - v))
        return 8 * v.shape[1]

    def mix(self, part: slice, late: Tensor) -> None:
        super().mix(part, late)
        m, root, bound = self.m[:, part], self.root[:, part], BOUND * longest(self.n)
        apart = late.div_(self.lr * self.period).clamp_(-bound, bound)
        limit = m.abs().clamp_(min=longest(self.n) * root)
        move = apart.mul_(self.pull[part].clamp(max=MAX_PULL * (1 - B1**self.t)))
        m.addcmul_(move, root, value=-1).clamp_(-limit, limit)
        self.X[:, part].add_(move, alpha=lookahead_factor(self.n, not self.waits, self.sends_signs) * B1 * self.lr)


class Exact(Common):
    """The default method without compression. Its remaining gap to DDP is due to the one-step delay of the messages."""

    gain, sends_signs = 1.0, False

    def compressed(self, D: Tensor) -> tuple[Tensor, float]:
        return D.clone(), 32 * D.shape[1]
