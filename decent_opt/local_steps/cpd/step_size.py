"""Monitor and tune the consensus step size gamma during training: `GrowthGuard` and `AutoGamma`.

Both observe the error e_r = ||x - xhat||^2 of the public copies, measured once per round before the message is encoded.
With a stable gamma, the local steps add about lr^2 to e in each round and e decays at a fixed rate, so it settles. With
an unstable gamma, one mode of (X, Xhat) grows as c^r with c > 1. This is invisible at first, because that mode starts
far below the decaying ones (for hundreds of rounds with top-10% on a ring). After that, log e rises linearly.

    stable:     log e rises at the start, while the copies fall behind, or with lr; then it flattens
    unstable:   log e rises with a constant slope

This module uses only floats and does not import torch.
"""

from __future__ import annotations

import math
from collections import deque
from itertools import pairwise
from typing import ClassVar

BLOCK = 8
"""The number of rounds in a block. Errors are averaged over blocks, so that a single outlier has little effect."""


class GrowthGuard:
    """Detects exponential growth of the public copies' error, which means that gamma is too large.

    A window of 4, 8, 16 or 32 blocks is split into quarters, in which log e has the means q1..q4. Growth is reported if

        q4 - q1 >= log 6                        the error has grown at least sixfold,
        q3 - q2, q4 - q3 >= 0.8 (q2 - q1)       has not slowed down,
        q2 - q1 >= 0.5 (q3 - q2), 0.5 (q4 - q3) has not jumped,
        e >= ||x||^2 / 100                      and is large enough to matter (1e-6 ||x||^2 for the two longer windows)

    When polynomial growth r^a with a <= 4 has grown sixfold over a window, its slope ratio is below 0.8, and so is that
    of any error that settles; c^r keeps a ratio of 1. Short windows detect fast growth, and the longest detects 0.9%
    per round. A small error is harmless and may jump tenfold, but must not grow steadily over 128 rounds. Because e
    scales with lr^2, the history is reset when the learning rate rises, or falls by more than 10%.

    The guard also reports divergence if e > ||x||^2 for at least four blocks while e doubles beyond the rise of lr^2.
    A large e that does not grow is not an error: parameters whose optimum is near 0 move by more than their own
    magnitude, as in a regression on noise. There, e can also rise steadily for dozens of rounds. While the
    learning rate is 0, however, no local step adds to e, so a rise of 20% is enough.

    The history is a few dozen floats and is not saved, so the guard needs four blocks after a resume.

    Measured on a ring of 8 workers, with e relative to ||x||^2 (`tests/theory` reproduces most of this):

    | case | detected in round | e at detection |
    |---|---|---|
    | gossip, top-10% at gamma 0.35 (d = 50 to 200, 9 runs; e turns up at 135 to 320) | 320 to 650 | 1e-6 to 1e-3 |
    | gossip, top-10% at 0.4 / 0.5 (d = 400; e turns up at 134 / 76) | 280 / 192 | 0.02 / 1 |
    | training, top-10% at 0.7 / 1 | 72 / 56 | 0.5 / 3 |
    | training, blocks of 1/8 at 0.4 / 0.6 / 1 | 96 / 40 / 40 | about 2 |
    | training, top-1% at 0.2 / 0.5 | 344 / 70 | 1 / 2 |
    | the same with a learning rate warm-up of 100 rounds | 68 to 171; top-1% at 0.2: 379 | 1 to 3 |

    There were 4 false alarms in 720 stable runs of 800 rounds (8 compressors and gammas, 12 schedules, both orders,
    d = 40 and 400, the mean and a single worker): two with only five blocks to sample from, and two with sign
    compression in gossip without training. Detection takes at least 32 rounds, by which time an error that explodes
    immediately has reached ||x||^2.
    """

    SMALL: ClassVar = {1: 1e-2, 2: 1e-2, 4: 1e-6, 8: 1e-6}  # blocks per quarter -> threshold of e / ||x||^2
    FOLD = 6.0
    FOLD_WITHOUT_STEPS = 1.2
    KEPT, BEFORE = 0.8, 0.5

    def __init__(self) -> None:
        self._levels: deque[float] = deque(maxlen=4 * max(self.SMALL))
        self._block: list[float] = []
        self._lr = 0.0
        self._peak = 0.0
        self._beyond: list[tuple[float, float]] = []  # e and lr since e > ||x||^2: the first block and the last ones

    def update(self, error: float, scale: float, lr: float) -> str | None:
        """Record one round's e, ||x||^2 and sum of learning rates; return a description of the problem, or None."""
        if not (math.isfinite(error) and math.isfinite(scale)):
            return f"||x - xhat||^2 is {error:g} and ||x||^2 is {scale:g}"
        self._peak = max(self._peak, scale)
        if self._is_lost(error, lr):
            return f"||x - xhat||^2 = {error:.3g} is above ||x||^2 = {scale:.3g}, and grows"
        if not 0.9 * self._lr <= lr <= self._lr or error <= 0.0:
            self._levels.clear()
            self._block.clear()
        self._lr = lr
        if error > 0.0:
            self._block.append(math.log(error))
        if len(self._block) < BLOCK:
            return None
        self._levels.append(sum(self._block) / BLOCK)
        self._block.clear()
        growths = (self._growth(quarter) for quarter, small in self.SMALL.items() if error >= small * scale)
        return next(filter(None, growths), None)

    def _is_lost(self, error: float, lr: float) -> bool:
        if error <= self._peak:
            self._beyond.clear()
            return False
        self._beyond.append((error, lr))
        if len(self._beyond) < 4 * BLOCK:
            return False
        if len(self._beyond) > 4 * BLOCK:
            del self._beyond[BLOCK]
        (before, lr_before), (now, lr_now) = (
            (sum(e for e, _ in block), sum(lr for _, lr in block))
            for block in (self._beyond[:BLOCK], self._beyond[-BLOCK:])
        )
        if not any(rate for _, rate in self._beyond):
            return now > self.FOLD_WITHOUT_STEPS * before
        rise = max(1.0, lr_now / lr_before) if lr_before else 1.0
        return now > 2 * rise**2 * before

    def _growth(self, quarter: int) -> str | None:
        if len(self._levels) < 4 * quarter:
            return None
        last = list(self._levels)[-4 * quarter :]
        q = [sum(last[i : i + quarter]) / quarter for i in range(0, 4 * quarter, quarter)]
        first, *later = (after - before for before, after in pairwise(q))
        steady = min(later) >= self.KEPT * first and first >= self.BEFORE * max(later)
        if q[3] - q[0] < math.log(self.FOLD) or not steady:
            return None
        return f"||x - xhat||^2 has grown {math.exp(q[3] - q[0]):.3g}-fold in {4 * quarter * BLOCK} rounds, steadily"


class AutoGamma:
    """Tunes gamma: raises it while the public copies' error is steady, and halves it when the error grows.

    It is called after every block with means over the block's rounds and over all workers, so that all workers decide
    alike. Let y = log e, with a floor of log(1e-6 ||x||^2) below which errors are ignored, and let `usual` track y
    slowly:

        y > usual + log 4       the error has grown fourfold: gamma <- gamma / 2, which also becomes the ceiling
        y <= last + log 1.05    quiet: gamma <- 1.25 gamma, up to the ceiling, unless e > ||x||^2 / 10
        otherwise               keep gamma

    `usual` rises by at most 1% per block, so that a slow change in the gradients does not count as growth. It falls by
    at most 10%, so that a return to an earlier level does not count either. The ceiling rises by 2% per block, so that
    a gamma that failed during a transient is tried again. No decision is made while the learning rate rises, because
    that raises the error. When the copies are reset to x, at the start and after an exact average, the error rises
    sharply as the workers drift apart, so until the first quiet block it is compared only with ||x||^2.

    Measured on a ring of 8 workers for 1500 rounds with `order="paper"`, starting from the theoretical gamma. Errors
    are relative to ||x||^2:

    | | sign | top-10% | blocks, 1/8 | top-1% |
    |---|---|---|---|---|
    | training: gamma after 300 rounds / at the end | 1 / 1 | 0.31 / 0.41 | 0.13 / 0.24 | 0.02 / 0.14 |
    | ... relative to the theoretical gamma | 80 | 230 | 106 | 780 |
    | ... consensus error; with the theoretical gamma | 0.010; 0.55 | 0.045; 0.79 | 0.09; 0.77 | 0.16; 0.85 |
    | ... largest e after round 200 | 0.002 | 0.02 | 0.15 | 0.32 |
    | gossip only: gamma at the end | 0.05 (temporarily up to 1) | 0.10 | 0.30 | 0.016 |
    | ... consensus error; with the theoretical gamma | 1e-3; 0.09 | 9e-5; 42 | 2e-9; 32 | 12; 250 |

    Results are similar with `order="fresh"`, rings of 3 and 16, the complete graph of 4, learning rate warm-up, cosine
    decay and restarts. gamma settles *at* the stability limit and occasionally crosses it: after a warm restart of the
    learning rate, e was 2 for a while with the block compressor. For a safety margin, use half of the tuned value as a
    fixed gamma.

    Args:
        start: The initial and minimum gamma, which must be stable.
        state: The `state` of another instance, to resume exactly where it stopped.
    """

    RAISE = 1.25
    FOLD = math.log(4.0)
    QUIET = math.log(1.05)
    SMALL, LARGE = 1e-6, 0.1
    UP, DOWN = math.log(1.01), math.log(1.1)

    def __init__(self, start: float, state: str | None = None) -> None:
        self.start = start
        self.gamma, self.ceiling, self.usual, self.last, self.lr = start, 1.0, math.inf, -math.inf, 0.0
        if state is not None:
            self.gamma, self.ceiling, self.usual, self.last, self.lr = map(float, state.split(";"))

    @property
    def state(self) -> str:
        """The state to save, as the string "gamma;ceiling;usual;last;lr"."""
        return ";".join(map(repr, (self.gamma, self.ceiling, self.usual, self.last, self.lr)))

    def update(self, error: float, scale: float, lr: float) -> float:
        """Record one block's mean e, mean ||x||^2 and sum of learning rates; return the next block's gamma."""
        finite = math.isfinite(error) and math.isfinite(scale)
        y = math.log(max(error, self.SMALL * scale, 1e-300)) if finite else math.inf
        rising, self.lr = lr > self.lr, lr
        quiet = y <= self.last + self.QUIET and not rising
        self.last, self.ceiling = y, min(1.0, 1.02 * self.ceiling)
        starting = self.usual == math.inf
        if (starting and quiet) or (not starting and (rising or self.gamma == self.start)):
            self.usual = y
        elif not starting:
            self.usual = min(max(y, self.usual - self.DOWN), self.usual + self.UP)
        if not finite or y > self.usual + self.FOLD or (starting and error > scale):
            self.gamma = self.ceiling = max(self.start, self.gamma / 2)
            self.usual = y
        elif quiet and error < self.LARGE * scale:
            self.gamma = max(self.start, min(self.RAISE * self.gamma, self.ceiling))
        return self.gamma

    def restart(self) -> None:
        """Forget the usual error level, because the public copies were reset to x."""
        self.usual = math.inf
