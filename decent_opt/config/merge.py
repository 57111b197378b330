"""Merge the sources of a run's options. Every entry point gets its options from `merge`.

1. The method is the one that the source with the highest `Priority` names, or else the entry point's default.
2. The sources below that one lose the options that the method does not have. One that names another method loses all
   of that method's options, because a period that suits PD-SGDM need not suit CPD-SGDM.
3. Each remaining option comes from the highest source that sets it.

Rank 0 warns about every option that is lost. The result is marked, so that an integration can pass it on as `config=`
without merging the same sources again.
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Iterable, Mapping
from functools import cache
from typing import Any

from decent_opt._warnings import warn_for_job
from decent_opt.config.fields import DecentConfig, Source, checked
from decent_opt.config.layers import Layer, Priority, as_layers, process_layers
from decent_opt.config.method_rules import JOB_OPTIONS, foreign_options, undone_by
from decent_opt.config.sources import as_written, short_repr
from decent_opt.errors import ConfigError

logger = logging.getLogger(__name__)

Options = dict[str, Any]
Sources = list[tuple[Layer, Options]]


def merge(config: Source = None, keywords: Mapping[str, Any] | None = None, default: str = "allreduce") -> DecentConfig:
    """Return the options of a call, merged with those of the launcher and the environment.

    Args:
        config: The call's source, or several as `Layers`.
        keywords: The call's keyword arguments. They override `config`, and form one source with it.
        default: The method if no source names one.

    Raises:
        ConfigError: If a source cannot be read or is invalid.
    """
    if isinstance(config, DecentConfig) and config.is_merged:
        return DecentConfig.load(config, **keywords) if keywords else config
    layers = list(as_layers(config).items)
    if keywords:
        call = next((layer for layer in layers if layer.priority is Priority.SCRIPT), None)
        names = [] if call is None else [call.name]
        names += [f"{name}={short_repr(value)}" for name, value in keywords.items()]
        options = ({} if call is None else options_of(call)) | checked(keywords)
        layers = [layer for layer in layers if layer is not call]
        layers.append(Layer(Priority.SCRIPT, f"the script's arguments ({', '.join(names)})", options))
    merged = merge_layers([*layers, *process_layers()], default)
    return merged.for_shards() if as_layers(config).has_shards else merged


def resolve(config: Source, options: Mapping[str, Any], default: str = "allreduce") -> DecentConfig | ConfigError:
    """Return the result of `merge` or its error, so that a rank with an invalid option can inform the others first."""
    try:
        return merge(config, options, default)
    except ConfigError as error:
        return error


def merge_layers(layers: Iterable[Layer], default: str = "allreduce") -> DecentConfig:
    """Merge exactly these sources. Of two with the same priority, the first wins."""
    sources: Sources = []
    for layer in sorted(layers, key=lambda layer: layer.priority):
        try:
            sources.append((layer, options_of(layer)))
        except ConfigError as error:
            if layer.priority is not Priority.VARIABLE or not any("algorithm" in options for _, options in sources):
                raise
            # A stale variable must not stop a configured run. The launcher has reported it if it named the method.
            if not (layer.is_inherited and any(one.is_inherited and "algorithm" in own for one, own in sources)):
                _warn(f"Ignoring {layer.name}: {error}")
    merged, owners = _combine(sources)
    try:
        return DecentConfig.of(merged, default).mark_merged()
    except ConfigError as error:
        used = [layer for layer, _ in sources if any(layer is owner for owner in owners.values())]
        if all(layer.priority is Priority.SCRIPT and isinstance(layer.source, Mapping) for layer in used):
            raise
        names = " and ".join(origin_of(layer) for layer in used)
        raise ConfigError(f"{as_written(str(error)).removesuffix('.')} (in {names})") from None


def origin_of(layer: Layer) -> str:
    """Return the file that a source is, or else its name."""
    is_file = isinstance(layer.source, (str, os.PathLike)) and os.path.isfile(layer.source)
    return str(layer.source) if is_file else layer.name


def _combine(sources: Sources) -> tuple[Options, dict[str, Layer]]:
    """Return the merged options and the source of each. `sources` has the highest priority first."""
    merged: Options = {}
    owners: dict[str, Layer] = {}
    estimator = next((options["estimator"] for _, options in sources if "estimator" in options), None)
    for layer, options in sources:
        winners = {name: owners[by] for name in options if (by := _overrider(name, options, merged, estimator))}
        for winner in {id(one): one for one in winners.values()}.values():
            lost = {name: options[name] for name in winners if winners[name] is winner}
            lost = {name: value for name, value in lost.items() if not _sets(merged, name, value)}
            if lost and not (winner.is_inherited and layer.is_inherited):  # The launcher has reported those.
                _warn(_conflict(lost, layer, winner.name))
        kept = {name: value for name, value in options.items() if name not in winners}
        merged |= kept
        owners |= dict.fromkeys(kept, layer)
    return merged, owners


def _overrider(name: str, options: Options, higher: Options, estimator: str | None) -> str | None:
    """Return the option of the higher sources that overrides one of a source's `options`, or None if it is kept."""
    if name in higher:
        return name
    if (algorithm := higher.get("algorithm")) is not None:
        is_of_other_method = options.get("algorithm", algorithm) != algorithm and name not in JOB_OPTIONS
        if is_of_other_method or foreign_options({name: options[name]}, algorithm, estimator):
            return "algorithm"
    return undone_by(name, options[name], higher)


def warn_of_unused_command(user: str, used: Mapping[str, Any]) -> None:
    """Warn of the options of `--config` that differ from those of `user`, which takes only its own arguments."""
    for layer in process_layers():
        if layer.priority is Priority.COMMAND:
            lost = {name: value for name, value in options_of(layer).items() if not _sets(used, name, value)}
            if lost:
                _warn(_conflict(lost, layer, f"the script's {user}, which uses only its own arguments"))


def updated_source(priority: Priority, changes: Options) -> Options:
    """Return the options of one of the process's sources with these changes, and without those that they rule out.

    If the changes name a method, it starts from its preset.
    """
    layer = next((layer for layer in process_layers() if layer.priority is priority), None)
    try:
        current = {} if layer is None else options_of(layer)
    except ConfigError:  # Its file may have changed since the start, which must not stop the run.
        return changes
    if "algorithm" in changes:
        current = {name: value for name, value in current.items() if name in JOB_OPTIONS}
    return {name: value for name, value in current.items() if not _overrider(name, current, changes, None)} | changes


def options_of(layer: Layer) -> Options:
    """Return the options that one source sets.

    Raises:
        ConfigError: If the source cannot be read, or one of its options is invalid on its own.
    """
    try:
        return DecentConfig.options_in(layer.source, layer.field)
    except ConfigError as error:
        if layer.priority is not Priority.BLOCK:
            raise
        raise ConfigError(f"{str(error).removesuffix('.')} (under {layer.name})") from None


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


@cache  # A run merges its options several times.
def _warn(sentence: str) -> None:
    warn_for_job(logger, "%s", sentence)
