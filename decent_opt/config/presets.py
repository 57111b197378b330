"""The preset of each method: the options in which it differs from the defaults in `schema.py`.

The preset of "onebit" also depends on the optimizer, so `algorithms/presets.py` completes it from the `ONEBIT` rows. Of
all measured settings, these came closest to the loss of plain DDP in the shortest time.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

PRESETS: Mapping[str, Mapping[str, Any]] = {
    "allreduce": {},
    # Every step sends a fragment of the model, which is mixed one step later instead of a whole period later.
    "cpd": {"period": "auto", "topology": "auto", "parts": None, "scale_steps": True},
    "sparse": {"estimator": "cyclic", "tau": 0.5, "bits": 2, "weight_share": 0.1},
    "onebit": {"period": 1, "topology": "common"},
    "pd": {},
    "cpd-paper": {},
    "blocks": {},
}

SIGN_GAMMA = 0.8
"""The default gamma of the presets with the sign compressor. "cpd-paper" uses the compressor's own, which is 0.4.

In all four benchmark tasks, the final loss was higher with 0.4, and barely lower with 1, the largest stable value for
messages that are one step old (`theory.stale_gamma`).
"""

# The 1-bit compressors that suit `owner_momentum` and an `outer_rate` above 1. `slow_exchange` gives the reasons.
SIGN_WITH_OWNER_MOMENTUM = "sign:chunk=256,gain=1.2"
SIGN_WITH_OUTER_RATE = "sign:chunk=256"

ONEBIT_GOSSIP: Mapping[str, Any] = {
    "algorithm": "cpd-paper",
    "compressor": "sign",
    "gamma": SIGN_GAMMA,
    "period": 1,
    "topology": "auto",
}
"""1-bit gossip at every step, overlapped with the next step's compute, for all other optimizers."""

ONEBIT_ADAM: Mapping[str, Any] = {
    "algorithm": "onebit",
    "compressor": "sign:chunk=256,gain=1.35",
    "gamma": 1.0,
    "period": 1,
    "topology": "common",
    "averaged_moment": True,
    "momentum_pull": 0.4,
}
"""1-bit sync with a global model, second moments of the mean gradient, and momentum correction.

Values of `momentum_pull` from 0.3 to 0.6 gave similar losses. With 0.9 the moments oscillate, because the correction is
one round late.
"""

ONEBIT_SGD: Mapping[str, Any] = {
    "algorithm": "onebit",
    "compressor": "sign:chunk=256,gain=1.25",
    "gamma": 1.0,
    "period": 1,
    "topology": "common",
    "momentum_pull": 0.55,
    "waiting_rounds": 0,
}
"""1-bit sync with the momentum correction of `algorithms/onebit/sgd_momentum.py`. Blocking in the first rounds did
not lower the loss."""

ONEBIT_ARGMAX: Mapping[str, Any] = {
    "algorithm": "onebit",
    "compressor": "argmax",
    "gamma": 1.0,
    "period": 1,
    "topology": "common",
    "outer_rate": 1.75,
}
"""Sparse messages with a seventh of the bytes of 1-bit sync.

Earlier releases chose this preset for `period="auto"` on slow links, and their runs resume with it. With an outer rate
of 2 or more, weights that the user overwrites after each step would oscillate indefinitely.
"""


WAITING_ROUNDS, MOST_WAITING_ROUNDS = 64, 256


def waiting_rounds(workers: int, pulled: bool) -> int:
    """Return the default number of initial rounds that block when training with a global model.

    Adam's first steps are large and differ between workers. Short runs reach a higher final loss if the mean arrives
    one step late, and long runs lose little time by blocking. With shared second moments and momentum correction
    (`pulled`), a local step is sqrt(n) times as long as the mean step, so runs with many workers block for longer.
    """
    return min(workers**2, MOST_WAITING_ROUNDS) if pulled and workers**2 > WAITING_ROUNDS else WAITING_ROUNDS


LONG_PERIOD, LONG_RATE = 16, 1.3
MEMORY = 300  # the longest horizon of the reducers' momentum in steps: period / (1 - momentum)


def slow_exchange(workers: int, period: int) -> dict[str, Any]:
    """Return Adam's preset for links that need `period` steps to send the whole model at 1 bit per parameter.

    The caller sets `period` and `parts`. Adam's moments stay local, so its steps are about sqrt(n) times shorter than
    DDP's and the replicas drift apart slowly. The reducers' momentum compensates for the shorter steps; with 32
    workers, 0.86 gave a higher final loss than 0.75. Short periods tolerate less momentum, because a message's delay is
    a larger fraction of the period.

    With long periods the momentum would average over hundreds of steps, so an outer rate, which has no lag, replaces
    part of it. The compressor then has no gain: with both, weights that a mask overwrites after each step would
    oscillate indefinitely.
    """
    momentum = min(0.75, 1 - workers**-0.6) * period / (period + 1)
    common = {"algorithm": "onebit", "compressor": SIGN_WITH_OWNER_MOMENTUM, "gamma": 1.0, "period": 1}
    common["topology"] = "common"
    if period >= LONG_PERIOD:
        common |= {"compressor": SIGN_WITH_OUTER_RATE, "outer_rate": LONG_RATE}
        momentum = max(0.0, min(1 - LONG_RATE * (1 - momentum), 1 - period / MEMORY))
    return {**common, "owner_momentum": round(momentum, 2)}
