"""The options of an unmodified script: those of DECENT_OPT_CONFIG, with the launcher's default method."""

from __future__ import annotations

from decent_opt.config import DecentConfig, Source
from decent_opt.config.fields import ALLREDUCE_OPTIONS

# An unmodified script assumes that all replicas are identical, which only this method guarantees.
DEFAULT_ALGORITHM = "allreduce"


def launcher_options(source: Source = None) -> DecentConfig:
    """Return the options of a new run: those in `source`, or else those of DECENT_OPT_CONFIG.

    They select the quantized all-reduce, unless they name another method or set an option that only the others have.
    """
    config = DecentConfig.load(source)
    if config.model_fields_set <= ALLREDUCE_OPTIONS - {"algorithm"}:
        return DecentConfig.load(config, algorithm=DEFAULT_ALGORITHM)
    return config


def uses_allreduce() -> bool:
    """Return whether a new run uses the quantized all-reduce, as opposed to a method with local steps."""
    return launcher_options().algorithm == "allreduce"
