"""`DecentConfig`, the frozen value that describes a run: a method's name, its preset, and the user's options.

    decentralize(model, optimizer, config="run.yaml", algorithm="cpd", period=4)

`schema.py` declares its fields, `presets.py` has the presets, and `method_rules.py` the rules between fields.
`sources.py` reads one source of options, and `merge.py` merges all sources of a run in the order of `layers.py`.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np
from pydantic import ValidationError

from decent_opt._upgrades import removal_of
from decent_opt.config.layers import Layers
from decent_opt.config.method_rules import GRADIENT_METHODS, JOB_OPTIONS, accepted_options, check_method, undone_by
from decent_opt.config.presets import PRESETS
from decent_opt.config.schema import ALLOWED, OptionSchema
from decent_opt.config.shares import FIXED_SHARES, MOST_SLICES_OF_REPLICAS
from decent_opt.config.sources import as_written, read, short_repr, unknown
from decent_opt.errors import ConfigError

type Source = str | os.PathLike[str] | Mapping[str, Any] | DecentConfig | Layers | None

# These options divide or count periods, so with them a preset has the default period instead of "auto".
_NEED_FIXED_PERIOD = ("parts", "global_every", "outer_momentum")


class DecentConfig(OptionSchema):
    """A method and its options. Each field has the value that was given, or else that of the method's preset.

        optimizer = decentralize(model, optimizer, config=DecentConfig(algorithm="pd", period=8, topology="ring"))

    Two configs are equal if their values are, whichever of them were given.

    Raises:
        ConfigError: If an option is invalid. The message names the field, the accepted values and the given value.
    """

    __slots__ = ("_is_merged",)

    def __init__(self, /, **options: Any) -> None:
        self._fill(checked(options), "allreduce", {})

    @classmethod
    def of(cls, options: Mapping[str, Any], default: str, preset: Mapping[str, Any] | None = None) -> DecentConfig:
        """Return the config of these options, with the method `default` if they name none.

        Args:
            preset: Takes the place of the method's own, as that of a saved run does.
        """
        config = cls.__new__(cls)
        config._fill(checked(options), default, checked(preset or {}))
        return config

    def _fill(self, options: dict[str, Any], default: str, preset: Mapping[str, Any]) -> None:
        algorithm = options.get("algorithm", default)
        preset = {**PRESETS[algorithm], **preset}
        given = [options[name] for name in FIXED_SHARES if name in options]
        if algorithm == "sparse" and given:  # The two adapt together, or not at all.
            fixed = {name: share for name, share in FIXED_SHARES.items() if preset[name] == "auto"}
            preset |= dict.fromkeys(FIXED_SHARES, "auto") if "auto" in given else fixed
        values = {name: value for name, value in preset.items() if not undone_by(name, value, options)} | options
        if preset.get("period") == "auto" and "period" not in options and any(map(options.get, _NEED_FIXED_PERIOD)):
            del values["period"]
        super().__init__(**values | {"algorithm": algorithm})
        object.__setattr__(self, "__pydantic_fields_set__", set(options))
        check_method(self)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, DecentConfig) and dict(self) == dict(other)

    def __hash__(self) -> int:
        return hash(self.algorithm)

    @classmethod
    def load(cls, source: Source = None, /, **overrides: Any) -> DecentConfig:
        """Build a config from one source and from keyword arguments, which take precedence.

        Args:
            source: A JSON or YAML file, JSON text that starts with "{", an algorithm's name, a mapping, or a
                `DecentConfig`. If None, DECENT_OPT_CONFIG is used if it is set.
            overrides: Values of fields.

        Raises:
            ConfigError: If the source cannot be read or contains an invalid field or value.
        """
        if isinstance(source, DecentConfig):
            is_same = checked(overrides).get("algorithm", source.algorithm) == source.algorithm
            config = cls.of(source.given() | overrides, source.algorithm, source.preset if is_same else None)
            return config.mark_merged() if source.is_merged else config
        values, origin = read(source, cls.model_fields)
        overrides = checked(overrides)
        with _naming(source, origin):
            return cls(**values | overrides)

    @classmethod
    def options_in(cls, source: Source, field: str = "config") -> dict[str, Any]:
        """Return the options that one source sets, each validated on its own. Errors call the source `field`."""
        if isinstance(source, DecentConfig):
            return source.given()
        values, origin = read(source, cls.model_fields, field)
        with _naming(source, origin):
            return checked(values)

    @property
    def preset(self) -> dict[str, Any]:
        """The values of the method's options that were not given."""
        names = accepted_options(self.algorithm, self.estimator) - JOB_OPTIONS - self.model_fields_set - {"algorithm"}
        return {name: getattr(self, name) for name in sorted(names)}

    def with_preset(self, preset: Mapping[str, Any]) -> DecentConfig:
        """Return the same method and given options with another preset."""
        return DecentConfig.of(self.given(), self.algorithm, preset).mark_merged()

    def with_fixed_period(self) -> DecentConfig:
        """Return the same options, with the default period if the preset's is "auto"."""
        if self.preset.get("period") != "auto":
            return self
        return self.with_preset(self.preset | {"period": type(self).model_fields["period"].default})

    @property
    def is_merged(self) -> bool:
        """Whether these options already include all sources of the run, so that no entry point adds those again."""
        return getattr(self, "_is_merged", False)

    def mark_merged(self) -> DecentConfig:
        """Set `is_merged`, and return this config."""
        object.__setattr__(self, "_is_merged", True)
        return self

    @property
    def has_rounds(self) -> bool:
        """Whether workers take local steps and communicate in rounds, as opposed to averaging every gradient."""
        return self.algorithm not in GRADIENT_METHODS

    @property
    def has_random_blocks(self) -> bool:
        """Whether these are the paper's m/n blocks, which need replicas and have state to save."""
        return self.algorithm == "blocks" and self.estimator != "cyclic"

    @property
    def has_sparse_method(self) -> bool:
        """Whether gradients travel as cyclic blocks, or only a share of the weights moves in a step."""
        return self.estimator == "cyclic" or self.weight_share != 1

    @property
    def has_preset_bits(self) -> bool:
        """Whether `bits` comes from the preset of `sparse`, which raises it for Muon's whole gradients."""
        return self.algorithm == "sparse" and "bits" not in self.model_fields_set

    @property
    def has_schedule(self) -> bool:
        """Whether the quantized collectives differ between steps: under `sparse`, or in a warm-up."""
        return self.has_sparse_method or (self.algorithm == "allreduce" and self.warmup_steps > 0)

    @property
    def slices(self) -> int:
        """The most steps in which cyclic blocks send a whole gradient, or 1 with any other method."""
        if self.tau == "auto":
            return MOST_SLICES_OF_REPLICAS
        return round(1 / (self.tau or 0.5)) if self.estimator == "cyclic" else 1

    def for_shards(self) -> DecentConfig:
        """Return the options for an engine that cannot run random blocks, where "blocks" is cyclic by default."""
        is_open = self.algorithm == "blocks" and self.estimator is None
        return DecentConfig.load(self, estimator="cyclic") if is_open else self

    @property
    def keeps_sharding(self) -> bool:
        """Whether a model may stay sharded across hosts, as opposed to needing one replica per shard group."""
        return not (self.has_rounds or self.has_random_blocks) and self.shard_group_size is None

    def to_dict(self, with_preset: bool = False) -> dict[str, Any]:
        """Return the explicitly set fields in JSON-compatible form, so that `DecentConfig(**d)` rebuilds this config.

        Matrices become nested lists. A `Topology` is converted to its matrices; an object without matrices is returned
        unchanged.

        Args:
            with_preset: Return the name, the preset's options and all others that differ from their defaults instead.
        """
        values = self.given()
        if with_preset:
            spelled = {"algorithm", *PRESETS[self.algorithm]}
            fields = type(self).model_fields
            values = {name: value for name, value in self if name in spelled or value != fields[name].default}
        if isinstance(values.get("period"), list):
            values["period"] = [list(segment) for segment in values["period"]]
        spec: Any = values.get("topology")
        if hasattr(spec, "matrix") and hasattr(spec, "period"):
            values["topology"] = [np.asarray(spec.matrix(round)).tolist() for round in range(spec.period)]
        if hasattr(values.get("compressor"), "spec"):
            values["compressor"] = values["compressor"].spec
        return values

    @classmethod
    def json_schema(cls) -> dict[str, Any]:
        """Return the JSON schema of a configuration file."""
        schema = cls.model_json_schema()
        schema["description"] = schema["description"].partition("\n")[0]
        return {"$schema": "https://json-schema.org/draft/2020-12/schema", **schema}


def checked(options: Mapping[str, Any]) -> dict[str, Any]:
    """Validate each option on its own, and return them in their normal form.

    Raises:
        ConfigError: If an option is unknown or its value is invalid.
    """
    for name in options:
        if (removal := removal_of(name, options[name])) is not None:
            raise ConfigError(removal)
        if name not in OptionSchema.model_fields:
            raise ConfigError(unknown(name, options[name], OptionSchema.model_fields))
    try:
        normal = OptionSchema(**options)
    except ValidationError as error:
        name = str(error.errors(include_url=False)[0]["loc"][0])
        raise ConfigError(f"{name} must be {ALLOWED[name]}, got {short_repr(options[name])}") from None
    return {name: getattr(normal, name) for name in options}


@contextmanager
def _naming(source: Source, origin: str) -> Iterator[None]:
    """Make the errors about a source name it, and spell values as it does."""
    try:
        yield
    except ConfigError as error:
        is_text = isinstance(source, (str, os.PathLike)) or bool(origin)
        message = as_written(str(error)) if is_text else str(error)
        raise ConfigError(f"{message.removesuffix('.')} (in {origin})" if origin else message) from None
