"""`DecentConfig`, the validated configuration of a decentralized run, which every entry point reads.

    Decentralized(optimizer, config="run.yaml", period=4)

`schema.py` declares its fields, and `method_rules.py` has the rules between them. `sources.py` reads one source of
options, and `merge.py` merges all sources of a run in the order of `layers.py`.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from functools import partial
from typing import Any, TypeAlias

import numpy as np
from pydantic import ValidationError

from decent_opt.config.layers import Layers
from decent_opt.config.method_rules import (
    GRADIENT_METHODS,
    check_method,
    check_rounds,
    expand_sparse,
    gradient_method,
    implied_options,
    with_outer_step,
)
from decent_opt.config.schema import ALLOWED, OptionSchema
from decent_opt.config.sources import as_written, read, short_repr, unknown, value_hint
from decent_opt.errors import ConfigError

Source: TypeAlias = "str | os.PathLike[str] | Mapping[str, Any] | DecentConfig | Layers | None"


class DecentConfig(OptionSchema):
    """Options of `Decentralized` and of everything built on it.

        optimizer = Decentralized(optimizer, config=DecentConfig(algorithm="pd", period=8, topology="ring"))

    Raises:
        ConfigError: If an option is invalid. The message names the field, the accepted values and the given value.
    """

    __slots__ = ("_is_merged",)  # Unlike a private attribute, a slot does not take part in comparisons.

    def __init__(self, /, **options: Any) -> None:
        for name in options:
            if name not in type(self).model_fields:
                raise ConfigError(unknown(name, options[name], type(self).model_fields))
        options = expand_sparse({**implied_options(options), **options})
        try:
            super().__init__(**options)
        except ValidationError as error:
            name = str(error.errors(include_url=False)[0]["loc"][0])
            hint = value_hint(options[name], partial(self._accepts, name))
            raise ConfigError(f"{name} must be {ALLOWED[name]}, got {short_repr(options[name])}{hint}") from None
        check_method(self, options)
        if self.algorithm == "onebit" and (self.owner_momentum or self.outer_rate != 1):
            super().__init__(**with_outer_step(options))
        if self.has_rounds:
            check_rounds(self)

    @classmethod
    def load(cls, source: Source = None, /, **overrides: Any) -> DecentConfig:
        """Build a config from one source and from keyword arguments, which take precedence.

        Args:
            source: A JSON or YAML file, JSON text that starts with "{", an algorithm's name, a mapping, or a
                `DecentConfig`, of which only the explicitly set fields are used. If None, DECENT_OPT_CONFIG is used
                if it is set.
            overrides: Values of fields.

        Raises:
            ConfigError: If the source cannot be read or contains an invalid field or value.
        """
        return cls._merged(source, overrides, {})

    @classmethod
    def options_in(cls, source: Source, field: str = "config") -> dict[str, Any]:
        """Validate one source as `load` does, and return the options that it sets. Errors call the source `field`."""
        if isinstance(source, DecentConfig):
            return source.given()
        values, origin = read(source, cls.model_fields, field)
        try:
            cls(**values)
        except ConfigError as error:
            message = str(error) if isinstance(source, Mapping) else as_written(str(error))
            raise ConfigError(f"{message} (in {origin})" if origin else message) from None
        return values

    @classmethod
    def _merged(cls, source: Source, overrides: Mapping[str, Any], defaults: Mapping[str, Any]) -> DecentConfig:
        given = {**cls.options_in(source), **overrides}
        config = cls(**{**defaults, **gradient_method(given), **given})
        return config.mark_merged() if isinstance(source, DecentConfig) and source.is_merged else config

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
    def is_sparse(self) -> bool:
        """Whether gradients travel as cyclic blocks, or only a share of the weights moves in a step."""
        return self.estimator == "cyclic" or self.weight_share < 1

    @property
    def slices(self) -> int:
        """The number of steps in which cyclic blocks send a whole gradient, or 1 with any other method."""
        return round(1 / (self.tau or 0.5)) if self.estimator == "cyclic" else 1

    def for_shards(self) -> DecentConfig:
        """Return the options for an engine that cannot run random blocks, where "blocks" is cyclic by default."""
        is_open = self.algorithm == "blocks" and self.estimator is None
        return DecentConfig.load(self, estimator="cyclic") if is_open else self

    @property
    def keeps_sharding(self) -> bool:
        """Whether a model may stay sharded across hosts, as opposed to needing one replica per shard group."""
        return not (self.has_rounds or self.has_random_blocks) and self.shard_group_size is None

    @property
    def explicit_timeout(self) -> float | None:
        """`timeout` if it is set. Otherwise None, which stands for the timeout of the framework's process group."""
        return self.timeout if "timeout" in self.model_fields_set else None

    def to_dict(self) -> dict[str, Any]:
        """Return the explicitly set fields in JSON-compatible form, so that `DecentConfig(**d)` rebuilds this config.

        Matrices become nested lists. A `Topology` is converted to its matrices; an object without matrices is returned
        unchanged.
        """
        values = self.given()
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
