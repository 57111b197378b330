"""Choose the method of a run. Every entry point, the report and `config check` ask `resolve_method`.

The first of these rules that applies decides:

1. A resumed run continues with its saved options, unless the new ones select a method of their own.
2. The options select a method, by its name or through an option that only this method has.
3. The entry point has a default for the kind of optimizer (`DEFAULTS`).

An option that switches a feature off, such as `warmup_steps=0`, selects nothing. Where the result is the default
method with local steps, `algorithms/presets.py` fills in its options once the parameters are known.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any, Literal

from decent_opt.config.default_exchange import has_exchange_options
from decent_opt.config.fields import DecentConfig
from decent_opt.config.method_rules import GENERAL_OPTIONS, GRADIENT_METHODS, JOB_OPTIONS, accepted_options
from decent_opt.errors import ConfigError

TITLES = {
    "allreduce": "quantized all-reduce",
    "sparse": "sparse exchange",
    "blocks": "m/n blocks",
    "onebit": "1-bit sync",
    "pd": "PD-SGDM",
    "cpd": "CPD-SGDM",
}

# Reasons, as the clause after "because".
REQUESTED = "the options ask for it"
RESUMED = "the resumed run was saved with it"
LAUNCHER_DEFAULT = "it is the default of `decent-opt run`"


class EntryPoint(Enum):
    """How a program starts decent-opt."""

    LAUNCHER = "decent-opt run"
    DECENTRALIZE = "decentralize"
    OTHER = "DecentTrainer, prepare, initialize, Decentralized"


OptimizerKind = Literal["adam", "sgd", "sgd at scale", "other"]
MAX_SGD_WORKERS = 8  # "sgd at scale" has more

# An unmodified script assumes that all replicas are identical. The 1-bit sync corrects the state of Adam and of SGD
# with momentum; with other optimizers, and with SGD on many workers, its loss is several percent higher than DDP's.
DEFAULTS: dict[EntryPoint, dict[OptimizerKind, str]] = {
    EntryPoint.LAUNCHER: {"adam": "allreduce", "sgd": "allreduce", "sgd at scale": "allreduce", "other": "allreduce"},
    EntryPoint.DECENTRALIZE: {"adam": "onebit", "sgd": "onebit", "sgd at scale": "allreduce", "other": "allreduce"},
    EntryPoint.OTHER: {"adam": "onebit", "sgd": "onebit", "sgd at scale": "onebit", "other": "cpd"},
}


@dataclass(frozen=True)
class OptimizerTraits:
    """What the default method depends on. "adam" includes Adam's variants, and "sgd" requires momentum."""

    kind: OptimizerKind
    name: str


_UNKNOWN = OptimizerTraits("adam", "this optimizer")


@dataclass(frozen=True)
class SavedMethod:
    """The method that a checkpoint was saved with.

    Attributes:
        options: The result of `options_to_save`. It is empty for the default method with local steps.
        source: The checkpoint's name in error messages.
    """

    options: Mapping[str, Any]
    source: str = "an optimizer state"

    @property
    def has_rounds(self) -> bool:
        """Whether the workers took local steps, so that their replicas differ."""
        return self.options.get("algorithm") not in GRADIENT_METHODS

    def matches(self, config: DecentConfig) -> bool:
        """Return whether these options average gradients exactly as the saved run did."""
        if self.has_rounds:
            return False
        before = DecentConfig(**self.options)
        names = accepted_options(before) - JOB_OPTIONS
        return all(getattr(before, name) == getattr(config, name) for name in names)


@dataclass(frozen=True)
class ResolvedMethod:
    """The method of a run.

    Attributes:
        name: A key of `TITLES`.
        config: The options to run it with.
        reason: Why it was chosen, as the clause after "because".
    """

    name: str
    config: DecentConfig
    reason: str


def resolve_method(
    options: DecentConfig,
    entry_point: EntryPoint = EntryPoint.OTHER,
    optimizer: OptimizerTraits = _UNKNOWN,
    saved: SavedMethod | None = None,
) -> ResolvedMethod:
    """Return the method of a run, by the rules in the module docstring. This is a pure function.

    Raises:
        ConfigError: If the options ask for identical replicas, but those of the checkpoint differ.
    """
    # 1. The checkpoint.
    if saved is not None and saved.has_rounds and not options.has_rounds:
        raise ConfigError(
            f'algorithm must not be "{options.algorithm}" to resume from {saved.source}, which was saved by a method '
            "with local steps. Remove algorithm and its options to continue with that method, or start a new run from "
            "the checkpoint's weights."
        )
    if saved is not None and _continues(options, saved):
        config = DecentConfig(**{**saved.options, **options.given()}).mark_merged()
        reason = REQUESTED if "algorithm" in options.model_fields_set else RESUMED
        return ResolvedMethod(_name_of(config, optimizer), config, reason)

    # 2. The options.
    selecting = _selecting(options)
    # `sync_init=False` selects PD-SGDM, which alone lets workers start apart. The launcher's workers start equal.
    is_new_launch = entry_point is EntryPoint.LAUNCHER and saved is None
    if selecting or not (leaves_method_open(options) or is_new_launch):
        name = _name_of(options, optimizer)
        reason = REQUESTED
        if takes_preset(options) and "algorithm" not in selecting:
            reason = f"it is the default for {optimizer.name} with {' and '.join(sorted(selecting))}"
        elif options.algorithm == "onebit" and name != "onebit":
            reason = f'algorithm="onebit" selects it for {optimizer.name}'
        return ResolvedMethod(name, options, reason)

    # 3. The default.
    name = DEFAULTS[entry_point][optimizer.kind]
    if name != "allreduce":
        return ResolvedMethod(name, options, f"it is the default for {optimizer.name}")
    reason = (
        LAUNCHER_DEFAULT if entry_point is EntryPoint.LAUNCHER else f"the 1-bit sync does not suit {optimizer.name}"
    )
    return ResolvedMethod(name, DecentConfig.load(options, algorithm=name), reason)


def running_name(config: DecentConfig) -> str:
    """Return the method of the options in force. Those of the 1-bit sync say "cpd" with a global model."""
    if config.algorithm in ("cpd", "onebit"):
        topology = getattr(config.topology, "name", config.topology)
        return "onebit" if isinstance(topology, str) and topology.strip() == "common" else "cpd"
    return "sparse" if config.is_sparse else config.algorithm


def takes_preset(config: DecentConfig) -> bool:
    """Return whether a run with local steps leaves its exchange to a preset. Presets need equal initial weights."""
    return config.sync_init and not has_exchange_options(config)


def names_only_cpd(config: DecentConfig) -> bool:
    """Return whether the options name CPD-SGDM and set nothing else of the method, which selects its preset."""
    is_bare = _selecting(config) - JOB_OPTIONS == {"algorithm"} and not config.model_fields_set & {"order", "parts"}
    return config.algorithm == "cpd" and config.sync_init and is_bare


def leaves_method_open(config: DecentConfig) -> bool:
    """Return whether the options neither select a method nor ask for something that only rounds provide."""
    return config.sync_init and not _selecting(config)


def options_to_save(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that a resumed run restores, or none if one of them is an object, such as a graph."""
    try:
        return dict(json.loads(json.dumps({name: options[name] for name in sorted(options.keys() - JOB_OPTIONS)})))
    except TypeError:
        return {}


def _name_of(options: DecentConfig, optimizer: OptimizerTraits) -> str:
    """Return the method of options that a preset may still complete."""
    if takes_preset(options) and "topology" not in options.model_fields_set:
        return DEFAULTS[EntryPoint.OTHER][optimizer.kind]
    return running_name(options)


def _selecting(options: DecentConfig) -> set[str]:
    """Return the options that rule out some method."""
    return options.active_options() - GENERAL_OPTIONS


def _continues(options: DecentConfig, saved: SavedMethod) -> bool:
    """Return whether the options select no method, or only name that of the checkpoint."""
    if _selecting(options) - JOB_OPTIONS == {"algorithm"}:
        before = DecentConfig(**saved.options)
        return options.algorithm == ("onebit" if takes_preset(before) else before.algorithm)
    if not saved.has_rounds:
        return not _selecting(options)
    return takes_preset(options) and options.algorithm != "onebit"
