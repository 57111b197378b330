"""Complete the preset of `onebit`, which depends on the optimizer, from the rows in `config/presets.py`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from decent_opt.algorithms.adam.detect import has_plain_parameters, is_adam
from decent_opt.algorithms.onebit.first_moment import corrected_groups
from decent_opt.algorithms.onebit.sgd_momentum import groups_with_momentum
from decent_opt.config import DecentConfig
from decent_opt.config.presets import ONEBIT_ADAM, ONEBIT_SGD, SIGN_WITH_OUTER_RATE, SIGN_WITH_OWNER_MOMENTUM
from decent_opt.state.replica import Replica


def fit_preset(config: DecentConfig, replica: Replica) -> DecentConfig:
    """Return the options of a new run, with the best preset that its optimizers support."""
    return config.with_preset(_onebit_preset(config, replica)) if config.algorithm == "onebit" else config


def _onebit_preset(config: DecentConfig, replica: Replica) -> Mapping[str, Any]:
    given = config.given()
    # The momentum correction would feed the reducers' extra movement back into the next steps.
    if given.get("outer_rate", 1) > 1:
        return {"compressor": SIGN_WITH_OUTER_RATE}
    if given.get("owner_momentum") or given.get("outer_rate", 1) < 1:
        return {"compressor": SIGN_WITH_OWNER_MOMENTUM}
    adam = any(map(is_adam, replica.stepping))
    on_device = config.message_path == "device"  # the reducers of 1-bit sync use host memory
    # After a warm-up, Adam's second moment is that of averaged gradients for about 1 / (1 - beta2) steps.
    corrects_second_moment = adam and not config.warmup_steps
    if (corrects_second_moment or (adam and not on_device)) and has_plain_parameters(replica):
        is_pulled = corrected_groups(replica) and given.get("averaged_moment", True)
        return ONEBIT_ADAM if is_pulled else {**ONEBIT_ADAM, "momentum_pull": 0.0}
    if groups_with_momentum(replica) and not on_device:
        return ONEBIT_SGD
    return {"topology": "auto", "averaged_moment": corrects_second_moment}
