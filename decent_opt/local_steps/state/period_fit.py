"""Keep the choices of `period="auto"` in the parameter groups.

`auto_period.py` chooses the period, and `high_rate.py` whether the preset takes local steps at all.
"""

from __future__ import annotations

import json
from typing import NamedTuple

from torch.optim import Optimizer

from decent_opt.config import DecentConfig
from decent_opt.config.values import LONGEST_AUTO_PERIOD
from decent_opt.local_steps.state.param_groups import PERIOD, in_force, observed, period_now, set_observed, write

_TOPIC = "period"
_RATE = "rate"


class Fit(NamedTuple):
    """A period and its number of fragments, and whether they come from a measurement."""

    period: int = LONGEST_AUTO_PERIOD
    parts: int = LONGEST_AUTO_PERIOD
    is_measured: bool = False


def fit_in_force(optimizer: Optimizer) -> Fit | None:
    """Return the automatic choice, or None if the options or the script have set another period."""
    if (text := observed(optimizer, _TOPIC)) is None:
        return None
    fit = Fit._make(json.loads(text))
    return fit if fit.period == in_force(optimizer)[PERIOD] else None


def write_fit(optimizer: Optimizer, fit: Fit) -> None:
    """Put an automatic choice into force."""
    write(optimizer.param_groups, {"period": fit.period})
    set_observed(optimizer, _TOPIC, json.dumps(fit))


def follows_rate(optimizer: Optimizer, config: DecentConfig) -> bool:
    """Return whether a high rate pauses the local steps. A run that began with 0.7.0 or earlier has no such entry."""
    is_set = fit_in_force(optimizer) is None or not _has_preset_period(config)
    return not is_set and observed(optimizer, _RATE) is not None


def is_rate_high(optimizer: Optimizer) -> bool:
    """Return whether the steps average their gradients, because the rate is too high for the weights."""
    return observed(optimizer, _RATE) == "high"


def write_rate(optimizer: Optimizer, is_high: bool) -> None:
    """Put that decision into force."""
    set_observed(optimizer, _RATE, "high" if is_high else "low")


def enter_fit(optimizer: Optimizer, config: DecentConfig, is_continued: bool) -> None:
    """Store the choice that a run starts with. `is_continued` says whether the groups had the same `period` option."""
    if not isinstance(config.period, str):
        set_observed(optimizer, _TOPIC, None)
    elif not is_continued:
        set_observed(optimizer, _TOPIC, json.dumps(Fit()))
        if _has_preset_period(config):
            write_rate(optimizer, is_rate_high(optimizer))
    elif observed(optimizer, _TOPIC) is None:  # Up to 0.6.0, only the period was stored, and every step had a round.
        period = period_now(in_force(optimizer))
        set_observed(optimizer, _TOPIC, json.dumps(Fit(period, period, is_measured=True)))


def _has_preset_period(config: DecentConfig) -> bool:
    return config.period == "auto" and "period" not in config.model_fields_set
