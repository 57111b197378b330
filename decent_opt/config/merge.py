"""Merge the sources of a run's options. Every entry point gets its options from `merge`.

Each option comes from the source with the highest `Priority` that sets it. A lower source also loses the options that
do not suit those of a higher one. If it selects a method and that is overridden, all its options for that method go
too, because a period that suits PD-SGDM need not suit the 1-bit sync. Rank 0 warns about every option that is lost.

The result is marked, so that an integration can pass it on as `config=` without merging the same sources again.
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from typing import Any, NamedTuple

from decent_opt.config.fields import DecentConfig, Source
from decent_opt.config.layers import Layer, Priority, as_layers, process_layers
from decent_opt.config.method import takes_preset
from decent_opt.config.method_rules import JOB_OPTIONS, SPARSE
from decent_opt.config.sources import short_repr
from decent_opt.errors import ConfigError

logger = logging.getLogger(__name__)

Options = dict[str, Any]
Sources = list[tuple[Layer, Options]]
Build = Callable[[Options], DecentConfig]


class _Loss(NamedTuple):
    """An option that a source with a higher priority has overridden."""

    name: str
    loser: Layer
    winner: Layer


def merge(
    config: Source = None, keywords: Mapping[str, Any] | None = None, defaults: Mapping[str, Any] | None = None
) -> DecentConfig:
    """Return the options of a call, merged with those of the launcher and the environment.

    Args:
        config: The call's source, or several as `Layers`.
        keywords: The call's keyword arguments. They override `config`, and form one source with it.
        defaults: The caller's defaults, which all sources override.

    Raises:
        ConfigError: If a source cannot be read or is invalid.
    """
    keywords = keywords or {}
    if isinstance(config, DecentConfig) and config.is_merged:
        return DecentConfig._merged(config, keywords, defaults or {})
    layers = list(as_layers(config).items)
    if keywords:
        call = next((layer for layer in layers if layer.priority is Priority.SCRIPT), None)
        names = [] if call is None else [call.name]
        names += [f"{name}={short_repr(value)}" for name, value in keywords.items()]
        options = ({} if call is None else options_of(call)) | dict(keywords)
        layers = [layer for layer in layers if layer is not call]
        layers.append(Layer(Priority.SCRIPT, f"the script's arguments ({', '.join(names)})", options, is_partial=True))
    merged = merge_layers([*layers, *process_layers()], defaults or {})
    return merged.for_shards() if as_layers(config).has_shards else merged


def merge_layers(layers: Iterable[Layer], defaults: Mapping[str, Any]) -> DecentConfig:
    """Merge exactly these sources. Of two with the same priority, the first wins."""

    def build(options: Options) -> DecentConfig:
        return DecentConfig._merged({}, options, defaults)

    ordered = sorted(layers, key=lambda layer: layer.priority)
    has_own_config = any(layer.priority < Priority.VARIABLE and not layer.is_partial for layer in ordered)
    warnings: list[str] = []
    sources: Sources = []
    for layer in ordered:
        try:
            sources.append((layer, _with_preset_name(options_of(layer))))
        except ConfigError as error:
            if layer.priority is not Priority.VARIABLE or not has_own_config:
                raise
            warnings.append(f"Ignoring {layer.name}: {error}")  # A stale variable must not stop a configured run.
    merged, conflicts = _settle(sources, build)
    config = build(merged).mark_merged()
    warnings += conflicts
    if has_own_config and sources[-1][0].priority is Priority.VARIABLE:
        warnings += _changed_by_variable(sources, config, build)
    _warn_on_first_rank(warnings)
    return config


def warn_of_unused_command(user: str, used: Mapping[str, Any]) -> None:
    """Warn of the options of `--config` that differ from those of `user`, which takes only its own arguments."""
    for layer in process_layers():
        if layer.priority is Priority.COMMAND:
            lost = {name: value for name, value in options_of(layer).items() if not _sets(used, name, value)}
            if lost:
                _warn_on_first_rank([_conflict(lost, layer, f"the script's {user}, which uses only its own arguments")])


def updated_source(priority: Priority, changes: Options) -> Options:
    """Return the options of one of the process's sources with these changes, and without those that they rule out.

    If the changes name a method, it starts from its own defaults.
    """
    layer = next((layer for layer in process_layers() if layer.priority is priority), None)
    if layer is None:
        return changes
    try:
        current = _with_preset_name(options_of(layer))
    except ConfigError:  # Its file may have changed since the start, which must not stop the run.
        return changes
    if "algorithm" in changes:
        current = {name: value for name, value in current.items() if name in JOB_OPTIONS}
    return _inherited(changes, current, dict.fromkeys(current, layer), DecentConfig.load) | changes


def options_of(layer: Layer) -> Options:
    """Return the options that one source sets, without those that they imply.

    Raises:
        ConfigError: If the source cannot be read or is invalid.
    """
    return dict(layer.source) if layer.is_partial else DecentConfig.options_in(layer.source, layer.field)


def _with_preset_name(options: Options) -> Options:
    """Name `sparse` where a `DecentConfig` has spelled it out, so that it agrees with the sources that name it."""
    is_cyclic = _sets(options, "algorithm", "blocks") and _sets(options, "estimator", "cyclic")
    return options | {"algorithm": "sparse"} if is_cyclic and SPARSE.keys() <= options.keys() else options


def _settle(sources: Sources, build: Build) -> tuple[Options, list[str]]:
    """Return the merged options, and a sentence for each conflict. `sources` has the highest priority first."""
    sources = [(layer, dict(options)) for layer, options in sources]
    conflicts: list[str] = []
    while True:
        merged, losses = _fold(sources, build)
        if not losses:
            return merged, conflicts
        # An option that is ignored must not displace those below it, so only the highest loser's loss is final.
        loser, options = next(source for source in sources if any(loss.loser is source[0] for loss in losses))
        for winner, _ in sources:
            names = [loss.name for loss in losses if loss.loser is loser and loss.winner is winner]
            lost = {name: options.pop(name) for name in names}
            if lost and not (winner.is_inherited and loser.is_inherited):  # The launcher has reported those.
                conflicts.append(_conflict(lost, loser, winner.name))


def _fold(sources: Sources, build: Build) -> tuple[Options, list[_Loss]]:
    """Apply the sources from the lowest to the highest priority, and note each option that is overridden."""
    merged: Options = {}
    owners: dict[str, Layer] = {}
    losses = []
    for layer, options in reversed(sources):
        kept = _inherited(options, merged, owners, build)
        lost = [name for name, value in merged.items() if name not in kept and not _sets(options, name, value)]
        if any(owners[name].is_partial for name in lost):
            build(merged)  # A higher source must not hide an invalid keyword by overriding it.
        losses += [_Loss(name, owners[name], layer) for name in lost]
        merged = kept | options
        owners = {name: owners[name] for name in kept} | dict.fromkeys(options, layer)
    return merged, losses


def _changed_by_variable(sources: Sources, config: DecentConfig, build: Build) -> list[str]:
    """Return a sentence if the variable, which may be a leftover, changes an algorithm that the others imply."""
    try:
        without = build(_settle(sources[:-1], build)[0])
    except ConfigError:
        return []  # The keywords depend on the variable.
    if takes_preset(without) or without.algorithm == config.algorithm:
        return []
    change = f"changes the algorithm from {without.algorithm!r} to {config.algorithm!r}"
    return [f"{sources[-1][0].name} {change}. Unset it if this is not intended."]


def _inherited(higher: Options, lower: Options, owners: Mapping[str, Layer], build: Build) -> Options:
    """Return the options of `lower` that `higher` neither sets nor rules out."""

    def fits(options: Options) -> bool:
        if any(_contradicts(higher, name, value) for name, value in options.items()):
            return False
        try:
            build(options | higher)
        except ConfigError:
            return False
        return True

    rest = {name: value for name, value in lower.items() if name not in higher}
    if "algorithm" in lower:
        method = {"algorithm": lower["algorithm"]}
        if higher.get("algorithm", lower["algorithm"]) != lower["algorithm"] or not (fits(rest) or fits(method)):
            owner = owners["algorithm"]
            rest = {name: value for name, value in rest.items() if name in JOB_OPTIONS or owners[name] is not owner}
    if fits(rest):
        return rest
    kept: Options = {}
    # Some options are only valid after another one, so each addition starts a new search.
    while name := next((name for name in rest if name not in kept and fits(kept | {name: rest[name]})), None):
        kept[name] = rest[name]
    return kept if fits(kept) else rest  # Otherwise `higher` is at fault, and the caller raises.


def _contradicts(higher: Options, name: str, value: object) -> bool:
    """Return whether an option is valid together with `higher`, but would undo what that asks for."""
    if name == "lossless":
        return bool(value) and "bits" in higher
    if name in ("bits", "weight_share"):
        return bool(higher.get("lossless"))
    if higher.get("algorithm") == "onebit" and name in ("topology", "compressor"):
        return str(value).partition(":")[0].strip() not in ("common", "sign")
    return False


def _sets(options: Mapping[str, Any], name: str, value: object) -> bool:
    """Return whether `options` has this value too. Pairs may be lists or tuples, and matrices may be arrays."""
    if name not in options:
        return False
    if isinstance(value, (int, float)) and isinstance(options[name], (int, float)):
        return bool(options[name] == value)
    return _spell(options[name]) == _spell(value)


def _spell(value: object) -> str:
    return json.dumps(value, default=lambda other: other.tolist() if hasattr(other, "tolist") else repr(other))


def _conflict(lost: Options, loser: Layer, winner: str) -> str:
    options = ", ".join(f"{name}={short_repr(value)}" for name, value in lost.items())
    return f"Ignoring {options} from {loser.name}, in favor of {winner}."


def _warn_on_first_rank(sentences: Iterable[str]) -> None:
    # This layer has no access to process groups, so it relies on the launcher's variables.
    if (os.environ.get("RANK") or os.environ.get("HOROVOD_RANK") or os.environ.get("SLURM_PROCID") or "0") == "0":
        for sentence in sentences:
            _warn(sentence)


@cache  # A run merges its options several times.
def _warn(sentence: str) -> None:
    logger.warning("%s", sentence)


# -- merging without raising, so that a rank with an invalid option can inform the others first ------------------------


def resolve(
    config: Source, options: Mapping[str, Any], defaults: Mapping[str, Any] | None = None
) -> DecentConfig | ConfigError:
    """Return the result of `merge` for the same arguments, or its error."""
    try:
        return merge(config, options, defaults)
    except ConfigError as error:
        return error
