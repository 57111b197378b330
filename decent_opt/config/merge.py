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
from typing import Any

from decent_opt.config.fields import JOB_OPTIONS, DecentConfig, Source
from decent_opt.config.layers import Layer, Priority, as_layers, process_layers
from decent_opt.config.sources import short_repr
from decent_opt.errors import ConfigError

logger = logging.getLogger(__name__)

Options = dict[str, Any]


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
    return merge_layers([*layers, *process_layers()], defaults or {})


def merge_layers(layers: Iterable[Layer], defaults: Mapping[str, Any]) -> DecentConfig:
    """Merge exactly these sources. Of two with the same priority, the first wins."""

    def build(options: Options) -> DecentConfig:
        return DecentConfig._merged({}, options, defaults)

    merged: Options = {}
    owners: dict[str, Layer] = {}
    warnings: list[str] = []
    ordered = sorted(layers, key=lambda layer: layer.priority)
    has_own_config = any(layer.priority < Priority.VARIABLE and not layer.is_partial for layer in ordered)
    for layer in reversed(ordered):
        try:
            options = options_of(layer)
        except ConfigError as error:
            if layer.priority is not Priority.VARIABLE or not has_own_config:
                raise
            warnings.append(f"Ignoring {layer.name}: {error}")  # A stale variable must not stop a configured run.
            continue
        kept = _inherited(options, merged, owners, build)
        lost = {name: value for name, value in merged.items() if name not in kept and not _sets(options, name, value)}
        if any(owners[name].is_partial for name in lost):
            build(merged)  # A higher source must not hide an invalid keyword by overriding it.
        warnings += _conflicts(layer, lost, owners)
        merged = kept | options
        owners = {name: owners[name] for name in kept} | dict.fromkeys(options, layer)
    config = build(merged).mark_merged()
    if _is_first_rank():
        for warning in warnings:
            _warn(warning)
    return config


def options_of(layer: Layer) -> Options:
    """Return the options that one source sets, without those that they imply.

    Raises:
        ConfigError: If the source cannot be read or is invalid.
    """
    return dict(layer.source) if layer.is_partial else DecentConfig.options_in(layer.source, layer.field)


def _inherited(
    higher: Options, lower: Options, owners: Mapping[str, Layer], build: Callable[[Options], DecentConfig]
) -> Options:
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
    if name == "bits":
        return bool(higher.get("lossless"))
    if higher.get("algorithm") == "onebit" and name in ("topology", "compressor"):
        return str(value).partition(":")[0].strip() not in ("common", "sign")
    return False


def _sets(options: Options, name: str, value: object) -> bool:
    """Return whether `options` has this value too. Pairs may be lists or tuples, and matrices may be arrays."""
    if name not in options:
        return False
    if isinstance(value, (int, float)) and isinstance(options[name], (int, float)):
        return bool(options[name] == value)
    return _spell(options[name]) == _spell(value)


def _spell(value: object) -> str:
    return json.dumps(value, default=lambda other: other.tolist() if hasattr(other, "tolist") else repr(other))


def _conflicts(winner: Layer, lost: Options, owners: Mapping[str, Layer]) -> list[str]:
    """Return one sentence for each source that has lost options."""
    by_source: dict[str, list[str]] = {}
    for name, value in lost.items():
        if not (winner.is_inherited and owners[name].is_inherited):  # The launcher has reported those.
            by_source.setdefault(owners[name].name, []).append(f"{name}={short_repr(value)}")
    return [
        f"Ignoring {', '.join(options)} from {loser}, in favor of {winner.name}."
        for loser, options in by_source.items()
    ]


@cache  # A run merges its options several times.
def _warn(sentence: str) -> None:
    logger.warning("%s", sentence)


def _is_first_rank() -> bool:
    """Return whether the launcher's variables say rank 0, or are unset. This layer has no access to process groups."""
    return (os.environ.get("RANK") or os.environ.get("HOROVOD_RANK") or "0") == "0"
