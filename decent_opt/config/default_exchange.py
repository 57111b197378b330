"""How workers exchange where the user gives no option about it.

A config with one of `EXCHANGE_OPTIONS` gets the fields' own defaults for the others. One without gets
`DEFAULT_EXCHANGE`; with Adam and no warm-up, `DEFAULT_EXCHANGE_WITH_ADAM`. Of all that was measured these come nearest
to the loss of plain DDP in the shortest time.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from decent_opt.config.fields import DecentConfig

EXCHANGE_OPTIONS = frozenset(
    {
        "algorithm",
        "compressor",
        "dense",
        "gamma",
        "global_every",
        "message_dtype",
        "momentum_sync",
        "order",
        "outer_momentum",
        "overlap_steps",
        "parts",
        "period",
        "seed",
        "topology",
    }
)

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

SPARSE_EXCHANGE: Mapping[str, Any] = {
    "algorithm": "cpd",
    "compressor": "argmax",
    "gamma": 1.0,
    "period": 1,
    "topology": "common",
    "outer_rate": 1.75,
}
"""A seventh of these bytes, for `period="auto"` on links too slow for signs. Adam's moments stay each worker's own, so
its steps are shorter than DDP's and workers stay close; the outer rate makes up for it. From 2 on, weights that
are set by hand after each step would swing for good."""


def has_exchange_options(config: DecentConfig) -> bool:
    """Is any of `EXCHANGE_OPTIONS` given? `period="auto"` does not count."""
    given = EXCHANGE_OPTIONS & config.model_fields_set
    return any(name != "period" or not isinstance(config.period, str) for name in given)


def with_rule(config: DecentConfig, rule: Mapping[str, Any]) -> DecentConfig:
    """The config with these options besides its own, which win."""
    own = {name: getattr(config, name) for name in config.model_fields_set}
    return DecentConfig(**{**rule, **own})
