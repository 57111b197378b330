"""DecentConfig: the one validated description of a decentralised run that every entry point reads.

Decentralized(optimizer, config="run.yaml", period=4)

A value is taken from the first of: keyword argument, `config=` (a file, a dict, a `DecentConfig`), the class's own
default (`LocalAdamW` has some), the default below. Where no `config=` is given, the environment variable
DECENT_OPT_CONFIG stands in for it. How sources are read: `sources`.

What each option allows, in the words of the sentence that refuses a value.

Which options replace the default exchange, and which adjust it.

Programs that name one of `EXCHANGE_OPTIONS` rely on the fields' own defaults for the others: parameters around a ring
at every 8th step. That has no `order` and no `dense`, so these two alone can only mean the default exchange.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Set
from typing import Annotated, Any, Literal, TypeAlias

import numpy as np
from pydantic import BaseModel, ConfigDict, Field, ValidationError, field_validator

from decent_opt.config.sources import as_written, read, short_repr, unknown
from decent_opt.config.values import (
    COMPRESSOR_SCHEMA,
    MOST,
    PERIOD_SCHEMA,
    TOPOLOGY_SCHEMA,
    periods_of,
    plain_period,
    plain_topology,
    replace_schema,
)
from decent_opt.errors import ConfigError

ADJUSTING = frozenset({"dense", "order"})
EXCHANGE_OPTIONS = ADJUSTING | {
    "algorithm",
    "compressor",
    "gamma",
    "global_every",
    "message_dtype",
    "momentum_sync",
    "outer_momentum",
    "overlap_steps",
    "parts",
    "period",
    "seed",
    "topology",
}


def replaces_default(given: Set[str], period: object) -> bool:
    """For a config with these options; `period="auto"` adjusts the default, too."""
    return any(name != "period" or not isinstance(period, str) for name in given & EXCHANGE_OPTIONS - ADJUSTING)


_COUNT = "from {} to 10**15"

ALLOWED = {
    "period": f"an integer {_COUNT.format(1)}, or a list of pairs of them, (from_step, period), whose from_step "
    'begins at 0 and rises, or "auto"',
    "topology": "a name, a matrix (n, n) of weights, a networkx.Graph, a list of these (one a round), or a Topology",
    "warmup_steps": f"an integer {_COUNT.format(0)}",
    "global_every": f"None or an integer {_COUNT.format(1)}",
    "outer_momentum": "a number >= 0 and < 1",
    "outer_rate": "a number > 0 and <= 4",
    "owner_momentum": "a number from 0 to 0.8",
    "momentum_sync": '"local" or "average"',
    "averaged_moment": "True or False",
    "momentum_pull": "a number from 0 to 0.6",
    "waiting_rounds": f"None or an integer {_COUNT.format(0)}",
    "algorithm": '"pd" or "cpd"',
    "compressor": 'a name ("sign", "topk:share=0.01", ...) or a Compressor, and algorithm="cpd"',
    "order": '"paper" or "fresh"',
    "gamma": 'None, a number > 0 and <= 1, "theory" or "auto"',
    "dense": "a list of patterns of parameter names",
    "seed": "an integer from -2**63 to 2**63 - 1",
    "buffers": '"average", "broadcast" or "local", or one of these for each of some patterns of names',
    "overlap_steps": "an integer from 0 to the steps between two rounds",
    "parts": "an integer >= 1 that divides the period",
    "message_dtype": 'None, "bfloat16" or "float16"',
    "message_path": '"auto", "host" or "device"',
    "bucket_mb": "a number > 0 and <= 10**6",
    "timeout": "a number of seconds > 0 and < 10**9",
    "on_nonfinite": '"skip" or "raise"',
    "on_peer_loss": '"raise" or "continue"',
    "sync_init": "True or False",
    "exact_checkpoints": "True or False",
    "host_size": f'None, "auto" or an integer {_COUNT.format(1)}',
    "shard_state": "True or False",
    "shard_group_size": f"None or an integer {_COUNT.format(1)}",
}


Period = int | list[tuple[int, int]] | str
BufferRule = Literal["average", "broadcast", "local"]
Source: TypeAlias = "str | os.PathLike[str] | Mapping[str, Any] | DecentConfig | None"


class DecentConfig(BaseModel):
    """Options of `Decentralized` and of everything built on it.

        optimizer = Decentralized(optimizer, config=DecentConfig(period=8, topology="ring"))

    Raises:
        ConfigError: one sentence that names the field, what is allowed and the value.
    """

    model_config = ConfigDict(
        extra="forbid", frozen=True, arbitrary_types_allowed=True, strict=True, use_attribute_docstrings=True
    )

    period: Period = Field(default=8, json_schema_extra=lambda schema: replace_schema(schema, PERIOD_SCHEMA))
    """Local steps per round, p >= 1; or a list of (from_step, p): p holds for steps after from_step. "auto": a part of
    the model at every step, as large as costs 5 % of the training time; "auto:share=0.1" allows 10 %."""

    topology: Any = Field(default="ring", json_schema_extra=lambda schema: replace_schema(schema, TOPOLOGY_SCHEMA))
    """Who mixes with whom: a name ("ring", "complete", ...), a doubly stochastic matrix of shape (n, n), a list
    of these, one a round, a graph or a `Topology`. Checked when the number of workers is known."""

    warmup_steps: int = Field(default=0, ge=0, le=MOST)
    """The first steps average gradients exactly, as plain DDP does; rounds begin afterwards."""

    global_every: int | None = Field(default=None, ge=1, le=MOST)
    """Every H-th round is an exact average over all workers (Gossip-PGA, arXiv 2105.09080)."""

    outer_momentum: float = Field(default=0.0, ge=0.0, lt=1.0, allow_inf_nan=False)
    """beta of slow momentum over gossip, 0 <= beta < 1; costs no traffic, two tensors of state."""

    outer_rate: float = Field(default=1.0, gt=0, le=4)
    """A common model moves by this multiple of the workers' mean move."""

    owner_momentum: float = Field(default=0.0, ge=0, le=0.8)
    """Nesterov's momentum of a common model's moves, reached after 256 steps; an n-th of a tensor of state."""

    momentum_sync: Literal["local", "average"] = "local"
    """"local" keeps the momentum on its worker (the paper); "average" mixes it with the same W."""

    averaged_moment: bool = False
    """Adam, AdamW: local steps keep the second moment that the workers' mean gradient would have, as under DDP."""

    momentum_pull: float = Field(default=0.0, ge=0, le=0.6)
    """With a common model: in a round the first moment of Adam and AdamW (with `averaged_moment`) goes this share of
    the way to the workers' mean; SGD with a momentum steps as if that did. Nothing is sent for it."""

    waiting_rounds: int | None = Field(default=None, ge=0, le=MOST)
    """So many first rounds about a common model wait for their messages. None: 64; with Adam, `momentum_pull` and
    more than 8 workers their number squared, up to 256."""

    algorithm: Literal["pd", "cpd"] = "pd"
    """"pd" sends parameters (PD-SGDM); "cpd" sends compressed differences to public copies (CPD-SGDM)."""

    compressor: Any = Field(default="sign", json_schema_extra=lambda schema: replace_schema(schema, COMPRESSOR_SCHEMA))
    """cpd: what is done to the differences, a name with options or a `Compressor`; `decent-opt compressors` lists
    them."""

    order: Literal["paper", "fresh"] = "paper"
    """cpd: "paper" mixes with the copies of the last round, and its messages travel during the next local steps;
    "fresh" sends first, waits, and mixes with the new ones."""

    gamma: float | Literal["theory", "auto"] | None = None
    """The consensus step size, 0 < gamma <= 1. cpd: None is what suits the compressor and the order; "theory":
    provably stable, and 30 to 500 times smaller; "auto": begins at a quarter of what suits the compressor, and is
    raised as long as the copies follow. With `overlap_steps` None is what corrections bear that are so late."""

    dense: list[str] = []
    """cpd: parameters whose names match one of these patterns ("*.bias", "*norm*") are sent uncompressed."""

    seed: int = Field(default=0, ge=-(2**63), lt=2**63)
    """cpd: of random compressors."""

    buffers: BufferRule | dict[str, BufferRule] = "average"
    """Buffers that training changes: "average" mixes them in rounds like parameters and averages them in `consensus_`,
    but takes rank 0's where a mean has no meaning (masks, unit vectors); "broadcast" takes rank 0's of all; "local"
    leaves them alone. {"*.codes": "broadcast"}: by name, the first pattern that fits; "average" then holds for any."""

    overlap_steps: int = Field(default=0, ge=0, le=MOST)
    """Local steps that the exchange of a round may take; its correction is added after them. 0 waits."""

    parts: int = Field(default=1, ge=1, le=MOST)
    """Exchange the model in so many parts, one after the other and evenly over the period, which they divide."""

    message_dtype: Literal["bfloat16", "float16"] | None = None
    """Send parameters in half precision, where theirs is wider: half of the bytes, the average is kept."""

    message_path: Literal["auto", "host", "device"] = "auto"
    """With parameters on an accelerator: "host" (and "auto") sends messages over gloo, "device" over NCCL."""

    bucket_mb: float = Field(default=25.0, gt=0.0, le=1e6, allow_inf_nan=False)
    """Upper limit of a message in MB (10^6 bytes)."""

    timeout: float = Field(default=300.0, gt=0.0, lt=1e9, allow_inf_nan=False)
    """Seconds before a wait for a peer raises."""

    on_nonfinite: Literal["skip", "raise"] = "skip"
    """What to do at a round about infinite or NaN parameters, which never leave their worker: "skip" restores them from
    the neighbours and warns; "raise" stops there."""

    on_peer_loss: Literal["raise", "continue"] = "raise"
    """What to do when a peer is lost: "raise" `PeerLost`, or "continue": those who are left, if they are a majority,
    make a new graph of the same name, take one exact average and go on (gloo)."""

    sync_init: bool = True
    """Broadcast rank 0's parameters and buffers at construction."""

    exact_checkpoints: bool = True
    """What the Trainer, Accelerate and DeepSpeed save: each worker's own state, from which a run goes on to the bit, or
    with False the workers' average alone, in the room of a plain checkpoint."""

    host_size: Annotated[int, Field(ge=1, le=MOST)] | Literal["auto"] | None = None
    """The Trainer, Accelerate and `decent_opt.run`, with DDP: so many consecutive ranks, or with "auto" those of a
    host, average their gradients and are one worker. None and 1: each rank is one."""

    shard_state: bool = False
    """With DDP inside hosts: each rank keeps the optimizer's state and ours for a part of the parameters (ZeRO 1)."""

    shard_group_size: int | None = Field(default=None, ge=1, le=MOST)
    """DeepSpeed with ZeRO stages 1 to 3: so many consecutive ranks (a host's) hold one replica together, and the rounds
    go across these groups."""

    def __init__(self, /, **options: Any) -> None:
        for name in options:
            if name not in type(self).model_fields:
                raise ConfigError(unknown(name, options[name], type(self).model_fields))
        try:
            super().__init__(**options)
        except ValidationError as error:
            name = str(error.errors(include_url=False)[0]["loc"][0])
            raise ConfigError(f"{name}: allowed is {ALLOWED[name]}, got {short_repr(options[name])}") from None
        periods = periods_of(self.period)
        if any(p % self.parts for p in periods):
            raise ConfigError(f"parts: allowed is {ALLOWED['parts']}, {short_repr(self.period)}, got {self.parts}")
        if self.overlap_steps > (between := min(periods) // self.parts):
            allowed = f"{ALLOWED['overlap_steps']}, which is {between}"
            raise ConfigError(f"overlap_steps: allowed is {allowed}, got {self.overlap_steps}")
        if self.momentum_sync == "average" and (self.overlap_steps or self.parts > 1 or isinstance(self.period, str)):
            with_what = "overlap_steps" if self.overlap_steps else "parts" if self.parts > 1 else 'period="auto"'
            raise ConfigError(f"momentum_sync: allowed is \"local\" with {with_what}, got 'average'")
        if self.shard_state and not self.exact_checkpoints:
            raise ConfigError("exact_checkpoints: allowed is True with shard_state, got False")
        self._check_owners()
        self._check_algorithm()

    def _check_owners(self) -> None:
        """The owners' step needs a common model, and no option that feeds its surplus back into the next steps."""
        common = (self.algorithm, str(self.topology).strip()) == ("cpd", "common")
        for name, plain, words in (("outer_rate", 1, "an outer_rate above 1"), ("owner_momentum", 0, "owner_momentum")):
            if (value := getattr(self, name)) != plain and not common:
                raise ConfigError(f'{name}: allowed is {plain} without algorithm="cpd", topology="common", got {value}')
            for other in ("momentum_pull", "outer_momentum") if value > plain else ():
                if getattr(self, other):
                    raise ConfigError(f"{other}: allowed is 0 with {words}, got {getattr(self, other)}")

    def _check_algorithm(self) -> None:
        """Nothing that the algorithm does not have may be asked of it."""
        if self.sync_init and not replaces_default(self.model_fields_set, self.period):
            return  # the algorithm is found when the optimizer is known
        if self.algorithm == "pd" and self.overlap_steps and isinstance(self.gamma, str):
            raise ConfigError(f"gamma: allowed with overlap_steps is None or a number > 0 and <= 1, got {self.gamma!r}")
        foreign = ["compressor", "order", "dense", "seed", *([] if self.overlap_steps else ["gamma"])]
        elsewhere: dict[str, dict[str, tuple[object, str]]] = {
            "pd": dict.fromkeys(foreign, (None, "nothing")),
            "cpd": {"overlap_steps": (0, "0"), "message_dtype": (None, "None"), "momentum_sync": ("local", '"local"')},
        }
        for name, (value, allowed) in elsewhere[self.algorithm].items():
            if name in self.model_fields_set and getattr(self, name) != value:
                got = short_repr(getattr(self, name))
                if self.algorithm == "pd":
                    got += '; it needs algorithm="cpd"' + (" or overlap_steps" if name == "gamma" else "")
                raise ConfigError(f'{name}: allowed is {allowed} with algorithm="{self.algorithm}", got {got}')

    @classmethod
    def load(cls, source: Source = None, /, **overrides: Any) -> DecentConfig:
        """Build a config from a source and keyword arguments, which win.

        Args:
            source: a JSON or YAML file, JSON text that begins with "{", a mapping, or a `DecentConfig`, of which
                those fields count that were set. None: what DECENT_OPT_CONFIG names, if anything.
            overrides: fields.

        Raises:
            ConfigError: the source cannot be read, or has a field or value that is not allowed.
        """
        return cls._merged(source, overrides, {})

    @classmethod
    def _merged(cls, source: Source, overrides: Mapping[str, Any], defaults: Mapping[str, Any]) -> DecentConfig:
        if isinstance(source, DecentConfig):
            values = source._set()
        else:
            values, origin = read(source, cls.model_fields)
            try:
                cls(**values)
            except ConfigError as error:
                sentence = str(error) if isinstance(source, Mapping) else as_written(str(error))
                raise ConfigError(f"{sentence} (in {origin})" if origin else sentence) from None
        return cls(**{**defaults, **values, **overrides})

    def to_dict(self) -> dict[str, Any]:
        """The fields that were set, ready for JSON: matrices as nested lists. `DecentConfig(**d)` is this config.

        A `Topology` object becomes its matrices; an object that has none stays as it is.
        """
        values = self._set()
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
        """JSON schema of a configuration file."""
        schema = cls.model_json_schema()
        schema["description"] = schema["description"].partition("\n")[0]
        return {"$schema": "https://json-schema.org/draft/2020-12/schema", **schema}

    def __setstate__(self, state: dict[Any, Any]) -> None:
        super().__setstate__(state)
        for name, option in type(self).model_fields.items():
            self.__dict__.setdefault(name, option.default)  # it is newer than the pickle

    def _set(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in type(self).model_fields if name in self.model_fields_set}

    @field_validator("*", mode="before")
    @classmethod
    def _numpy_scalars_are_numbers(cls, value: object) -> object:
        return value.item() if isinstance(value, np.generic) else value

    @field_validator("period", mode="before")
    @classmethod
    def _check_period(cls, value: object) -> object:
        return plain_period(value)

    @field_validator("gamma", mode="before")
    @classmethod
    def _check_gamma(cls, value: object) -> object:
        if isinstance(value, (int, float)) and not isinstance(value, bool) and not 0 < value <= 1:
            raise ValueError
        return float(value) if type(value) is int else value

    @field_validator("compressor", mode="before")
    @classmethod
    def _check_compressor(cls, value: object) -> object:
        # Names are for the compressors to know, and objects pass.
        if (isinstance(value, str) and value.strip()) or hasattr(value, "decode_add_"):
            return value
        raise ValueError

    @field_validator("topology", mode="before")
    @classmethod
    def _check_topology(cls, value: object) -> object:
        return plain_topology(value)
