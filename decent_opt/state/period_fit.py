"""Keep the choice of `period="auto"` in the parameter groups. `worker/auto_period.py` makes it."""

from __future__ import annotations

import json
from typing import NamedTuple

from torch.optim import Optimizer

from decent_opt.config import DecentConfig
from decent_opt.config.values import LONGEST_AUTO_PERIOD
from decent_opt.state.param_groups import PERIOD, in_force, observed, period_now, set_observed, write

_TOPIC = "period"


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


def enter_fit(optimizer: Optimizer, config: DecentConfig, is_continued: bool) -> None:
    """Store the choice that a run starts with. `is_continued` says whether the groups had the same `period` option."""
    if not isinstance(config.period, str):
        set_observed(optimizer, _TOPIC, None)
    elif not is_continued:
        set_observed(optimizer, _TOPIC, json.dumps(Fit()))
    elif observed(optimizer, _TOPIC) is None:  # Up to 0.6.0, only the period was stored, and every step had a round.
        period = period_now(in_force(optimizer))
        set_observed(optimizer, _TOPIC, json.dumps(Fit(period, period, is_measured=True)))
