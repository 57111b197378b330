"""The presets that apply when the user sets no communication options.

A config that does not replace the default preset (see `method_rules.py`) gets `DEFAULT_EXCHANGE_WITH_ADAM` with Adam,
`DEFAULT_EXCHANGE_WITH_SGD` with momentum SGD, and `DEFAULT_EXCHANGE` otherwise. Of all measured settings, these came
closest to the loss of plain DDP in the shortest time.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from decent_opt.config.fields import DecentConfig
from decent_opt.config.method_rules import SIGN_WITH_OUTER_RATE, SIGN_WITH_OWNER_MOMENTUM, replaces_default

DEFAULT_EXCHANGE: Mapping[str, Any] = {
    "algorithm": "cpd",
    "compressor": "sign",
    "gamma": 0.8,
    "period": 1,
    "topology": "auto",
}
"""1-bit gossip at every step, overlapped with the next step's compute.

In all four benchmark tasks, the final loss was higher with gamma 0.4, the sign compressor's usual default, and barely
lower with 1, the largest stable value for this order (`theory.stale_gamma`).
"""

DEFAULT_EXCHANGE_WITH_ADAM: Mapping[str, Any] = {
    "algorithm": "cpd",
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

DEFAULT_EXCHANGE_WITH_SGD: Mapping[str, Any] = {
    "algorithm": "cpd",
    "compressor": "sign:chunk=256,gain=1.25",
    "gamma": 1.0,
    "period": 1,
    "topology": "common",
    "momentum_pull": 0.55,
    "waiting_rounds": 0,
}
"""1-bit sync with the momentum correction of `algorithms/onebit/sgd_momentum.py`. Blocking in the first rounds did
not lower the loss."""

CPD_EXCHANGE: Mapping[str, Any] = {
    "algorithm": "cpd",
    "compressor": "sign",
    "gamma": 0.8,
    "period": 8,
    "parts": 8,
    "topology": "auto",
}
"""CPD-SGDM for a run that gives only its name: every step sends an eighth of the model.

A fragment is mixed one step after it was sent, and not a whole period later, which allows the gamma of
`DEFAULT_EXCHANGE`.
"""

SPARSE_EXCHANGE: Mapping[str, Any] = {
    "algorithm": "cpd",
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
    common = {"algorithm": "cpd", "compressor": SIGN_WITH_OWNER_MOMENTUM, "gamma": 1.0, "period": 1}
    common["topology"] = "common"
    if period >= LONG_PERIOD:
        common |= {"compressor": SIGN_WITH_OUTER_RATE, "outer_rate": LONG_RATE}
        momentum = max(0.0, min(1 - LONG_RATE * (1 - momentum), 1 - period / MEMORY))
    return {**common, "owner_momentum": round(momentum, 2)}


def has_exchange_options(config: DecentConfig) -> bool:
    """Return whether the config replaces the default preset."""
    return config.algorithm != "onebit" and replaces_default(config.active_options(), config.period)


def is_cpd_preset(preset: str | None) -> bool:
    """Return whether a stored preset is that of `algorithm="cpd"`, the only one that has fragments."""
    return preset is not None and "parts" in json.loads(preset)


def with_preset(config: DecentConfig, rule: Mapping[str, Any]) -> DecentConfig:
    """Return the config merged with a preset. Its explicitly set options take precedence."""
    own = config.given()
    if config.algorithm == "onebit":  # It stands for the preset's algorithm.
        del own["algorithm"]
        if own.get("compressor") == "sign" and "compressor" in rule:  # The preset has the chunk size and gain for it.
            del own["compressor"]
    return DecentConfig(**{**rule, **own}).mark_merged()
