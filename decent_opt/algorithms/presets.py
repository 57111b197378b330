"""Fill in the options of the default method with local steps, once `config/method.py` has chosen it.

A preset is a set of options from `config/default_exchange.py`, as JSON. It is stored in the parameter groups, so a
saved run resumes with its own method even if a later release has another default.
"""

from __future__ import annotations

import json

from decent_opt.algorithms.adam.detect import has_plain_parameters, is_adam
from decent_opt.algorithms.onebit.first_moment import corrected_groups
from decent_opt.algorithms.onebit.sgd_momentum import groups_with_momentum
from decent_opt.config import DecentConfig
from decent_opt.config.default_exchange import (
    CPD_EXCHANGE,
    DEFAULT_EXCHANGE,
    DEFAULT_EXCHANGE_WITH_ADAM,
    DEFAULT_EXCHANGE_WITH_SGD,
    SPARSE_EXCHANGE,
    is_cpd_preset,
    with_preset,
)
from decent_opt.config.method import names_only_cpd, takes_preset
from decent_opt.state.param_groups import PRESET, STEP
from decent_opt.state.replica import Replica

SPARSE = json.dumps(dict(SPARSE_EXCHANGE))
"""The preset that earlier releases used on slow links. Their saved runs continue with it."""


def uses_presets(config: DecentConfig, replica: Replica) -> bool:
    """Return whether the run takes its method from a preset: the default one, or that of a loaded state."""
    # The presets need reference copies, which weight-like optimizer state does not have.
    return takes_preset(config) and not replica.weight_like


def preset_of(config: DecentConfig, replica: Replica) -> str | None:
    """Return the preset of a run, or None if its options choose the method.

    A loaded state names its own preset. A state without one was saved with explicit options, or predates presets, when
    the default was PD-SGDM on a ring with a period of 8. It gets None, unless `algorithm="onebit"` asks for a preset.
    """
    group = replica.optimizer.param_groups[0]
    if names_only_cpd(config):
        if STEP in group:
            return group[PRESET] if is_cpd_preset(group.get(PRESET)) else None
        return None if PRESET in getattr(replica.optimizer, "defaults", ()) else json.dumps(dict(CPD_EXCHANGE))
    if not uses_presets(config, replica):
        return None
    if STEP in group:
        loaded: str | None = group.get(PRESET)
        if (loaded is None or is_cpd_preset(loaded)) and config.algorithm == "onebit":
            return default_preset(config, replica)
        if not is_slow_link_preset(loaded) or leaves_moments_open(config):
            return loaded
    return default_preset(config, replica)


def default_preset(config: DecentConfig, replica: Replica) -> str:
    """Return the preset of a new run: the best method that its optimizers support."""
    adam = any(map(is_adam, replica.stepping))
    on_device = config.message_path == "device"  # the reducers of 1-bit sync use host memory
    # After a warm-up, Adam's second moment is that of averaged gradients for about 1 / (1 - beta2) steps.
    corrects_second_moment = adam and not config.warmup_steps
    if (corrects_second_moment or (adam and not on_device)) and has_plain_parameters(replica):
        preset = dict(DEFAULT_EXCHANGE_WITH_ADAM)
        if not (corrected_groups(replica) and with_preset(config, preset).averaged_moment):
            del preset["momentum_pull"]
        return json.dumps(preset)
    if groups_with_momentum(replica) and not on_device:
        return json.dumps(dict(DEFAULT_EXCHANGE_WITH_SGD))
    return json.dumps({**DEFAULT_EXCHANGE, "averaged_moment": corrects_second_moment})


def is_slow_link_preset(preset: str | None) -> bool:
    """Return whether this is one of the presets that `period="auto"` switches to on slow links."""
    return preset is not None and (preset == SPARSE or "owner_momentum" in json.loads(preset))


def leaves_moments_open(config: DecentConfig) -> bool:
    """Return whether the user has set none of the momentum options, all of which the slow-link preset changes."""
    return not config.model_fields_set & {"averaged_moment", "momentum_pull", "owner_momentum"}
