"""Let a model train with its framework's own collectives if the launcher's default method does not support it.

A check raises `Unsupported`, and the launcher's patch passes it to `fall_back`. All ranks of a model take the same
decision, because it depends only on the script and on the versions of its packages, which the launcher has compared at
start-up. `launcher/decision.py` applies it to the model, and tells the job's other ranks.
"""

from __future__ import annotations

import re

from torch import nn

from decent_opt.config import DecentConfig, Source
from decent_opt.config.merge import merge
from decent_opt.config.method import options_to_save
from decent_opt.config.switches import Switch
from decent_opt.errors import ConfigError, Disagreement, Unsupported
from decent_opt.integrations._internal.launcher_state import script
from decent_opt.monitoring import announcements
from decent_opt.monitoring.activity import is_first_rank, record_active


def is_default_method(source: Source = None) -> bool:
    """Return whether neither `source` nor this process's options name a method, change it, or ask for a layout."""
    config = merge(source)
    is_unchanged = options_to_save(config) == options_to_save(DecentConfig())
    return "algorithm" not in config.model_fields_set and is_unchanged and config.keeps_sharding


def fall_back(what: str, error: Unsupported, source: Source = None) -> None:
    """Warn that something trains uncompressed, once for each reason.

    Args:
        what: The name of the model, optimizer or Trainer.
        source: The user's options, if there are others than those of this process.

    Raises:
        ConfigError: With the message of `error`, under `--require` or if the options choose a method or a layout.
        Disagreement: If other ranks have another version of the package that is at fault, and so may compress.
    """
    if Switch.REQUIRE.is_on or not is_default_method(source):
        # The manual names only `ConfigError`, and no enclosing patch may take this refusal for a reason to fall back.
        raise ConfigError(str(error)).with_traceback(error.__traceback__) from None
    if error.package in script.differing_versions:
        versions = script.differing_versions[error.package]
        raise Disagreement(
            f"All ranks must have the same version of {error.package}, got {versions}. {error}"
        ) from None
    record_active()  # The warning takes the place of "never became active".
    if is_first_rank():
        reason = re.sub("^The ", "the ", str(error))
        announcements.say_once(f"{what} trains uncompressed. For compression, {reason}", key=reason)


def leave_plain(*models: object) -> None:
    """Keep the launcher's other patches away from these models. Objects that are not modules are ignored."""
    script.plain_models.update(model for model in models if isinstance(model, nn.Module))


def is_left_plain(model: object) -> bool:
    """Return whether `leave_plain` was called for a model or a part of it."""
    return (
        bool(script.plain_models)
        and isinstance(model, nn.Module)
        and any(m in script.plain_models for m in model.modules())
    )
