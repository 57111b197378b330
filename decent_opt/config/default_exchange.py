"""How workers exchange where the user gives no option about it.

A config that does not replace the default (`fields.py`) gets `DEFAULT_EXCHANGE`; with Adam,
`DEFAULT_EXCHANGE_WITH_ADAM`; with SGD that has a momentum, `DEFAULT_EXCHANGE_WITH_SGD`. Of all that was measured these
come nearest to the loss of plain DDP in the shortest time.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from decent_opt.config.fields import DecentConfig, replaces_default

DEFAULT_EXCHANGE: Mapping[str, Any] = {
    "algorithm": "cpd",
    "compressor": "sign",
    "gamma": 0.8,
    "period": 1,
    "topology": "auto",
}
"""Signs at every step, sent while the next step computes. In all four tasks the loss ended higher with gamma 0.4, the
default of signs elsewhere, and hardly lower with 1, the most that is stable in this order (`theory.stale_gamma`)."""

DEFAULT_EXCHANGE_WITH_ADAM: Mapping[str, Any] = {
    "algorithm": "cpd",
    "compressor": "sign:chunk=256,gain=1.35",
    "gamma": 1.0,
    "period": 1,
    "topology": "common",
    "averaged_moment": True,
    "momentum_pull": 0.4,
}
"""The same with one common model, second moments of the mean gradient, and first moments that stay near their mean.
Pulls from 0.3 to 0.6 ended alike; with 0.9, which comes a round late, the moments swing."""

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

SPARSE_EXCHANGE: Mapping[str, Any] = {
    "algorithm": "cpd",
    "compressor": "argmax",
    "gamma": 1.0,
    "period": 1,
    "topology": "common",
    "outer_rate": 1.75,
}
"""A seventh of these bytes. Earlier releases took it for `period="auto"` on slow links, and their runs go on with it.
From an outer rate of 2 on, weights that are set by hand after each step would swing for good."""


WAITING_ROUNDS, MOST_WAITING_ROUNDS = 64, 256


def waiting_rounds(workers: int, pulled: bool) -> int:
    """How many first rounds about a common model wait for their messages, unless the option says it.

    Adam's steps are large there, and each worker's go elsewhere: short runs end higher if the mean comes a step late,
    and long ones lose little time by waiting. With moments that are shared and `pulled` a worker's own step is sqrt(n)
    times as long as the mean one, so many workers wait longer.
    """
    return min(workers**2, MOST_WAITING_ROUNDS) if pulled and workers**2 > WAITING_ROUNDS else WAITING_ROUNDS


LONG_PERIOD, LONG_RATE = 16, 1.3
MEMORY = 300  # steps that the owners' momentum remembers at most: period / (1 - momentum)


def slow_exchange(workers: int, period: int) -> dict[str, Any]:
    """For Adam on links where signs of all of the model take `period` steps; the caller sets period and parts.

    Adam's moments stay each worker's own. So its steps are about sqrt(n) times shorter than DDP's, and workers stay
    close for long. The owners' momentum makes up for it; with 32 workers 0.86 ended higher than 0.75. Short periods
    bear less of it, since a message is late by a larger share of them.

    With long periods a momentum remembers hundreds of steps, so a rate, which has no lag, does a part of its work.
    Signs have no gain then: with both, weights that a mask sets after each step would swing for good.
    """
    momentum = min(0.75, 1 - workers**-0.6) * period / (period + 1)
    common = {"algorithm": "cpd", "compressor": "sign:chunk=256,gain=1.2", "gamma": 1.0, "period": 1}
    common["topology"] = "common"
    if period >= LONG_PERIOD:
        common |= {"compressor": "sign:chunk=256", "outer_rate": LONG_RATE}
        momentum = max(0.0, min(1 - LONG_RATE * (1 - momentum), 1 - period / MEMORY))
    return {**common, "owner_momentum": round(momentum, 2)}


def has_exchange_options(config: DecentConfig) -> bool:
    """Does the config replace the default exchange?"""
    return config.algorithm != "onebit" and replaces_default(config.model_fields_set, config.period)


def with_preset(config: DecentConfig, rule: Mapping[str, Any]) -> DecentConfig:
    """The config with these options besides its own, which win."""
    own = {name: getattr(config, name) for name in config.model_fields_set}
    if config.algorithm == "onebit":  # It stands for the preset's algorithm.
        del own["algorithm"]
        if own.get("compressor") == "sign" and "compressor" in rule:  # The preset has the chunk size and gain for it.
            del own["compressor"]
    return DecentConfig(**{**rule, **own})
