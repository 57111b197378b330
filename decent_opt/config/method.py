"""Decide between the method that a run's options describe and that of the checkpoint which it resumes.

A resumed run continues with its saved method, preset and options, unless the new options name another method or do not
fit the saved one. Each option that is given again changes only itself. If the saved workers took local steps and the
new method averages gradients, the run resumes from the workers' average, which its loader must compute.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from decent_opt._upgrades import names_in_programs, upgrade_method, upgrade_options
from decent_opt._warnings import warn_for_job
from decent_opt.config.fields import DecentConfig
from decent_opt.config.method_rules import GRADIENT_METHODS, JOB_OPTIONS, undone_by
from decent_opt.errors import ConfigError

logger = logging.getLogger(__name__)

TITLES = {
    "allreduce": "quantized all-reduce",
    "cpd": "CPD-SGDM",
    "sparse": "sparse exchange",
    "onebit": "CPD-SGDM at every step",
    "pd": "PD-SGDM",
    "cpd-paper": "CPD-SGDM with the paper's settings",
    "blocks": "m/n blocks",
}

# Reasons, as the clause after "because".
REQUESTED = "the options ask for it"
RESUMED = "the resumed run was saved with it"
DEFAULT = "it is the default"


@dataclass(frozen=True)
class SavedMethod:
    """The method that a checkpoint was saved with.

    Attributes:
        options: The method's name and given options. It is empty for a method with local steps that is not known yet.
        source: The checkpoint's name in messages.
        preset: The values of the other options, if the checkpoint has them.
    """

    options: Mapping[str, Any]
    source: str = "an optimizer state"
    preset: Mapping[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        object.__setattr__(self, "options", _as_json(upgrade_options(self.options)))

    @classmethod
    def read(cls, entry: Mapping[str, Any]) -> SavedMethod:
        """Return the method with local steps for which this or an earlier release has stored a `method_to_save`."""
        entry = upgrade_method(entry)
        return cls({"algorithm": entry["name"], **entry["options"]}, preset=entry["preset"])

    @property
    def name(self) -> str | None:
        """The method's name, if it is known."""
        return self.options.get("algorithm")

    @property
    def has_rounds(self) -> bool:
        """Whether the workers took local steps, so that their replicas differ."""
        return self.name not in GRADIENT_METHODS

    def matches(self, config: DecentConfig) -> bool:
        """Return whether these options average gradients exactly as the saved run did."""
        if self.has_rounds or config.has_rounds:
            return False
        before = DecentConfig(**self.options)
        return all(value == getattr(config, name) for name, value in before if name not in JOB_OPTIONS)

    def changes(self, config: DecentConfig) -> dict[str, tuple[Any, Any]]:
        """Return the saved and the new value of each option that the checkpoint has and these options change."""
        saved = {**self.preset, **self.options} if self.has_rounds else _method_values(DecentConfig(**self.options))
        new = _method_values(config)
        names = ["algorithm"] if self.name not in (None, config.algorithm) else sorted(saved.keys() & new.keys())
        return {name: (saved[name], new[name]) for name in names if saved[name] != new[name]}

    def warn_of_changes(self, config: DecentConfig) -> None:
        """Warn if these options make the resumed run communicate differently from the saved one."""
        if changes := self.changes(config):
            logger.warning(
                "The checkpoint was saved with %s, but this run continues with %s, as its options request.",
                ", ".join(f"{name}={saved!r}" for name, (saved, _) in changes.items()),
                ", ".join(f"{name}={new!r}" for name, (_, new) in changes.items()),
            )


@dataclass(frozen=True)
class ResolvedMethod:
    """The method of a run, and why it was chosen, as the clause after "because"."""

    config: DecentConfig
    reason: str

    @property
    def name(self) -> str:
        return self.config.algorithm


def resolve_method(config: DecentConfig, saved: SavedMethod | None = None) -> ResolvedMethod:
    """Return the method of a run, by the rules in the module docstring. This is a pure function.

    Raises:
        ConfigError: If `resumes_from_average` holds. A loader that can compute the average asks that first.
    """
    is_named = "algorithm" in config.model_fields_set
    if saved is not None and (resumed := _continued(config, saved)) is not None:
        return ResolvedMethod(resumed, REQUESTED if is_named else RESUMED)
    if saved is not None and saved.has_rounds and not config.has_rounds:
        raise ConfigError(
            f'algorithm must not be "{config.algorithm}" to resume from {saved.source}, which was saved by a method '
            "with local steps. Remove algorithm and its options to continue with that method, or start a new run from "
            "the checkpoint's weights."
        )
    return ResolvedMethod(config, REQUESTED if is_named else DEFAULT)


def resumes_from_average(config: DecentConfig, saved: SavedMethod) -> bool:
    """Return whether these options rule out the local steps of a checkpoint."""
    return saved.has_rounds and not config.has_rounds and _continued(config, saved) is None


def warn_of_average(source: str) -> None:
    """Say on rank 0 that a run leaves the local steps of its checkpoint."""
    warn_for_job(
        logger,
        "%s was saved with local steps. This run averages gradients instead, and resumes from the workers' average "
        "weights and optimizer state.",
        source,
    )


def with_local_steps(config: DecentConfig) -> DecentConfig:
    """Return the options for setting up local steps. Unless they name a method, loading a state will choose it."""
    return resolve_method(config, SavedMethod({})).config


def _continued(config: DecentConfig, saved: SavedMethod) -> DecentConfig | None:
    """Return the saved method with the given options, or None if these name another method or do not fit."""
    given = config.given()
    name = saved.name or (config.algorithm if config.has_rounds else "cpd")
    if "algorithm" in given:
        if given["algorithm"] not in names_in_programs(name):
            return None
        given["algorithm"] = name
    options = {
        key: value for key, value in saved.options.items() if key != "algorithm" and not undone_by(key, value, given)
    }
    with suppress(ConfigError):
        return DecentConfig.of(options | given, name, saved.preset).mark_merged()
    return None


def options_to_save(config: DecentConfig) -> dict[str, Any]:
    """Return a method's name and options as JSON values, with those of its preset spelled out."""
    options = config.to_dict(with_preset=True)
    if config.has_preset_bits:  # A resumed run would take them for the user's choice.
        del options["bits"]
    return _as_json(options)


def method_to_save(config: DecentConfig) -> dict[str, Any]:
    """Return a method with local steps as JSON values: its name, its whole preset and the given options."""
    options = _as_json(config.given())
    options.pop("algorithm", None)
    return {"name": config.algorithm, "preset": _as_json(config.preset), "options": options}


def _method_values(config: DecentConfig) -> dict[str, Any]:
    return _as_json({"algorithm": config.algorithm} | config.preset | config.given())


def _as_json(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that a resumed run restores: neither those of the job, nor objects such as a graph."""
    values = {}
    for name in sorted(options.keys() - JOB_OPTIONS):
        with suppress(TypeError):
            values[name] = json.loads(json.dumps(options[name]))
    return values
