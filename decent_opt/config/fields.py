"""`DecentConfig`, the validated configuration of a decentralized run, which every entry point reads.

    Decentralized(optimizer, config="run.yaml", period=4)

`sources.py` reads one source of options, and `merge.py` merges all sources of a run in the order of `layers.py`.

Setting one of `EXCHANGE_OPTIONS` replaces the default preset, and the other options then take the fields' defaults:
uncompressed parameters are exchanged around a ring every 8 steps. That algorithm has no `order` and no `dense`, so
setting only these two (`ADJUSTING`) adjusts the default preset instead of replacing it.

`algorithm="onebit"` names the default preset, and then every other option changes only itself. The exceptions are
`owner_momentum` and `outer_rate`, which replace the preset's corrections to the moments: see `_with_outer_step`.

The `GRADIENT_METHODS` have no rounds, and accept only their own options and `GENERAL_OPTIONS`.

Without an `algorithm`, `compressor` and each key of `METHOD_OF_OPTION` imply one that uses them (`_implied_options`).
`method.py` chooses the method of a run whose options imply none.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Set
from functools import partial
from typing import Annotated, Any, Literal, TypeAlias

import numpy as np
from pydantic import BaseModel, ConfigDict, Field, ValidationError, field_validator

from decent_opt.config.hints import value_hint
from decent_opt.config.layers import Layers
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
    "bits",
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
GENERAL_OPTIONS = frozenset(
    {"bucket_mb", "buffers", "exact_checkpoints", "host_size", "report", "shard_group_size", "sync_init", "timeout"}
)
# The options of a model that is sharded across hosts.
SHARDING_OPTIONS = frozenset({"cache_device", "cache_gb", "micro_batches", "strict_cache"})
# These describe a job's hardware and error handling, not its method.
JOB_OPTIONS = GENERAL_OPTIONS | SHARDING_OPTIONS | {"message_path", "on_nonfinite", "on_peer_loss", "shard_state"}
# The methods that average gradients at every step, and all options that each accepts.
GRADIENT_METHODS = {
    "allreduce": GENERAL_OPTIONS | SHARDING_OPTIONS | {"algorithm", "bits", "lossless"},
    "blocks": GENERAL_OPTIONS | {"algorithm", "estimator", "seed", "tau", "warmup_steps"},
}
# The options that belong to one of these methods alone.
METHOD_OF_OPTION = {
    **dict.fromkeys(["bits", "lossless", *sorted(SHARDING_OPTIONS)], "allreduce"),
    **dict.fromkeys(["tau", "estimator"], "blocks"),
}
# The default values of these options request something, whereas those of the others turn a feature off.
_WITHOUT_NEUTRAL_VALUE = frozenset({"algorithm", "bits", "compressor", "period", "topology"})

# The 1-bit compressors that suit `owner_momentum` and an `outer_rate` above 1. `slow_exchange` gives the reasons.
SIGN_WITH_OWNER_MOMENTUM = "sign:chunk=256,gain=1.2"
SIGN_WITH_OUTER_RATE = "sign:chunk=256"

_COUNT = "from {} to 10**15"

# The accepted values of each option, as worded in error messages.
ALLOWED = {
    "period": f"an integer {_COUNT.format(1)}, a list of (from_step, period) pairs whose from_step starts at 0 and "
    'increases, or "auto"',
    "topology": "a name, an (n, n) weight matrix, a networkx.Graph, a list of these (one per round), or a Topology",
    "warmup_steps": f"an integer {_COUNT.format(0)}",
    "global_every": f"None or an integer {_COUNT.format(1)}",
    "outer_momentum": "a number >= 0 and < 1",
    "outer_rate": "a number > 0 and <= 4",
    "owner_momentum": "a number from 0 to 0.8",
    "momentum_sync": '"local" or "average"',
    "averaged_moment": "True or False",
    "momentum_pull": "a number from 0 to 0.6",
    "waiting_rounds": f"None or an integer {_COUNT.format(0)}",
    "algorithm": '"allreduce", "onebit", "pd", "cpd" or "blocks"',
    "bits": "2, 3 or 4",
    "lossless": "True or False",
    "micro_batches": f"None or an integer {_COUNT.format(1)}",
    "cache_device": 'None, "cpu" or "gpu"',
    "cache_gb": "None or a number from 0 to 10**6",
    "strict_cache": "True or False",
    "tau": "None or a number > 0 and <= 1",
    "estimator": 'None, "error_feedback", "unbiased" or "control_variate"',
    "compressor": 'a name ("sign", "topk:share=0.01", ...) or a Compressor (for algorithm="cpd")',
    "order": '"paper" or "fresh"',
    "gamma": 'None, a number > 0 and <= 1, "theory" or "auto"',
    "dense": "a list of parameter name patterns",
    "seed": "an integer from -2**63 to 2**63 - 1",
    "buffers": '"average", "broadcast" or "local", or a dict that maps name patterns to one of these',
    "overlap_steps": "an integer from 0 to the number of steps between two rounds",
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
    "shard_group_size": f'None, "host" or an integer {_COUNT.format(1)}',
    "report": "True or False",
}


Period = int | list[tuple[int, int]] | str
BufferRule = Literal["average", "broadcast", "local"]
Source: TypeAlias = "str | os.PathLike[str] | Mapping[str, Any] | DecentConfig | Layers | None"


def replaces_default(given: Set[str], period: object) -> bool:
    """Return whether setting the options in `given` replaces the default preset.

    Like the options in `ADJUSTING`, `period="auto"` only adjusts the preset.
    """
    return any(name != "period" or not isinstance(period, str) for name in given & EXCHANGE_OPTIONS - ADJUSTING)


def _method_options(options: Mapping[str, Any]) -> list[str]:
    """Return the keys of `METHOD_OF_OPTION` that are set and not switched off."""
    return [name for name in METHOD_OF_OPTION if options.get(name) is not None and options[name] is not False]


def _gradient_method(options: Mapping[str, Any]) -> dict[str, str]:
    """Return the `algorithm` that an option such as `bits` or `tau` implies, if one is set."""
    names = _method_options(options)
    return {"algorithm": METHOD_OF_OPTION[names[0]]} if names else {}


def _implied_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the algorithm, with its defaults, that the options imply if they name none."""
    if "algorithm" in options:
        return {}
    if implied := _gradient_method(options):
        return implied
    if "compressor" not in options:
        return {}
    compressor = options["compressor"]
    is_sign = isinstance(compressor, str) and compressor.partition(":")[0].strip() == "sign"
    if is_sign and options.get("sync_init", True) and not options.keys() & {"topology", "gamma"}:
        return {"algorithm": "onebit"}
    # The 1-bit sync takes full consensus steps, with which sparsifying compressors converge slowly or diverge.
    return {"algorithm": "cpd", "period": 1, "topology": "auto"}


def _with_outer_step(options: Mapping[str, Any]) -> dict[str, Any]:
    """Spell out the validated options of `algorithm="onebit"` with `owner_momentum` or `outer_rate`.

    The result is the 1-bit sync with local moments, because the presets' momentum correction would feed the reducers'
    extra movement back into the next steps.
    """
    expanded = {"topology": "common", "period": 1, **options, "algorithm": "cpd"}
    if options.get("compressor", "sign") == "sign":
        expanded["compressor"] = SIGN_WITH_OUTER_RATE if options.get("outer_rate", 1) > 1 else SIGN_WITH_OWNER_MOMENTUM
    return expanded


class DecentConfig(BaseModel):
    """Options of `Decentralized` and of everything built on it.

        optimizer = Decentralized(optimizer, config=DecentConfig(algorithm="pd", period=8, topology="ring"))

    Raises:
        ConfigError: If an option is invalid. The message names the field, the accepted values and the given value.
    """

    __slots__ = ("_is_merged",)  # Unlike a private attribute, a slot does not take part in comparisons.

    model_config = ConfigDict(
        extra="forbid", frozen=True, arbitrary_types_allowed=True, strict=True, use_attribute_docstrings=True
    )

    period: Period = Field(default=8, json_schema_extra=lambda schema: replace_schema(schema, PERIOD_SCHEMA))
    """The number of local steps per round, p >= 1.

    A list of (from_step, p) pairs sets the period p for the steps after from_step. "auto" exchanges a fragment of the
    model at every step, sized to cost 5 % of the training time; "auto:share=0.1" allows 10 %.
    """

    topology: Any = Field(default="ring", json_schema_extra=lambda schema: replace_schema(schema, TOPOLOGY_SCHEMA))
    """The communication graph, which determines the workers that mix with each other.

    It is a name ("ring", "complete", ...), a doubly stochastic matrix of shape (n, n), a list of these (one per round),
    a graph or a `Topology`. It is validated once the number of workers is known.
    """

    warmup_steps: int = Field(default=0, ge=0, le=MOST)
    """The number of initial steps that average gradients exactly, as plain DDP does. Rounds start after them."""

    global_every: int | None = Field(default=None, ge=1, le=MOST)
    """If set to H, every H-th round is an exact average over all workers (Gossip-PGA, arXiv 2105.09080)."""

    outer_momentum: float = Field(default=0.0, ge=0.0, lt=1.0, allow_inf_nan=False)
    """The coefficient 0 <= beta < 1 of slow momentum over gossip. It adds two state tensors and no traffic."""

    outer_rate: float = Field(default=1.0, gt=0, le=4)
    """The factor by which the workers' mean update is scaled before it is applied to the global model.

    With `algorithm="onebit"`, a value other than 1 turns off the default `averaged_moment` and `momentum_pull`.
    """

    owner_momentum: float = Field(default=0.0, ge=0, le=0.8)
    """Nesterov momentum of the global model's updates.

    It reaches this value after 256 steps. Each of the n workers keeps 1/n of a state tensor for it. With
    `algorithm="onebit"`, a value above 0 turns off the default `averaged_moment` and `momentum_pull`.
    """

    momentum_sync: Literal["local", "average"] = "local"
    """Whether rounds also mix the optimizer's momentum.

    "local" keeps the momentum on its worker, as in the paper. "average" mixes it with the same matrix W.
    """

    averaged_moment: bool = False
    """For Adam and AdamW, whether local steps use the second moment of the workers' mean gradient, as under DDP."""

    momentum_pull: float = Field(default=0.0, ge=0, le=0.6)
    """The strength of the momentum correction, which requires a global model and adds no traffic.

    In each round, the first moment of Adam or AdamW (with `averaged_moment`) moves this fraction of the way to the
    workers' mean. SGD with momentum steps as if its momentum had moved in that way.
    """

    waiting_rounds: int | None = Field(default=None, ge=0, le=MOST)
    """With a global model, the number of initial rounds that block instead of overlapping with compute.

    None means 64. With Adam, `momentum_pull` and more than 8 workers, it means the square of the number of workers, up
    to 256. The default preset for SGD with momentum sets it to 0.
    """

    algorithm: Literal["pd", "cpd", "allreduce", "onebit", "blocks"] = "pd"
    """The algorithm that keeps the workers in sync.

    "pd" sends parameters (PD-SGDM). "cpd" sends compressed differences from public copies (CPD-SGDM). "allreduce"
    averages quantized gradients at every step, so replicas stay bit-identical and the optimizer is untouched.
    "blocks" does the same with a random fraction of each gradient (m/n blocks).
    "onebit" is the default 1-bit method for the given optimizer; with it, other options change only themselves,
    except for `owner_momentum` and `outer_rate`.
    """

    bits: int = Field(default=4, ge=2, le=4)
    """For "allreduce", the number of bits per gradient element. Setting it without `algorithm` selects "allreduce"."""

    lossless: bool = False
    """For "allreduce", whether gradients are sent unquantized. A sharded model still gains from its weight cache."""

    micro_batches: int | None = Field(default=None, ge=1, le=MOST)
    """For a model that is sharded across hosts, the number of backward passes per optimizer step.

    Gradients then cross the network only in the last one, or when the script accesses them. None follows the framework,
    which does not know the number in a plain FSDP2 loop. 1 sends them in every pass, also with DeepSpeed.
    """

    strict_cache: bool = False
    """Compare a sharded model's weights with their cache at every all-gather, not once per forward pass."""

    cache_device: Literal["cpu", "gpu"] | None = None
    """Where a model that is sharded across hosts keeps its weight cache and held gradients. None means "cpu"."""

    cache_gb: float | None = Field(default=None, ge=0, le=1e6, allow_inf_nan=False)
    """The limit for the weight cache and held gradients, in GB per rank. The rest crosses the network at every use.

    None means this rank's share of half the available host memory, and no limit on a GPU.
    """

    tau: float | None = Field(default=None, gt=0, le=1)
    """For "blocks", the fraction of each gradient that a worker sends. None means 1 / workers."""

    estimator: Literal["error_feedback", "unbiased", "control_variate"] | None = None
    """For "blocks", how the mean gradient is estimated from the blocks. None means "error_feedback"."""

    compressor: Any = Field(default="sign", json_schema_extra=lambda schema: replace_schema(schema, COMPRESSOR_SCHEMA))
    """For "cpd" and "onebit", the compressor that is applied to the differences.

    It is a name with options or a `Compressor`. `decent-opt compressors` lists the names. Without `algorithm`, "sign"
    selects "onebit". Any other compressor, or "sign" with a `topology` or a `gamma`, selects "cpd" with a period of 1.
    """

    order: Literal["paper", "fresh"] = "paper"
    """For "cpd", the order of mixing and sending within a round.

    "paper" mixes with the public copies of the previous round, and communication overlaps with the next local steps.
    "fresh" sends first, blocks, and then mixes with the updated copies.
    """

    gamma: float | Literal["theory", "auto"] | None = None
    """The consensus step size, 0 < gamma <= 1.

    For "cpd", None selects a value that suits the compressor and the order. "theory" selects a provably stable value,
    which is 30 to 500 times smaller. "auto" starts at a quarter of the value that suits the compressor and raises it as
    long as the public copies keep up. With `overlap_steps`, None selects a value that is stable for corrections with
    that delay.
    """

    dense: list[str] = []
    """For "cpd", name patterns ("*.bias", "*norm*") of the parameters that are sent uncompressed."""

    seed: int = Field(default=0, ge=-(2**63), lt=2**63)
    """For "cpd", the seed of random compressors. For "blocks", that of the sampled blocks."""

    buffers: BufferRule | dict[str, BufferRule] = "average"
    """How to synchronize the buffers that change during training.

    "average" mixes them in rounds like parameters and averages them in `consensus_`, but uses rank 0's values where a
    mean is meaningless (masks, unit vectors). "broadcast" uses rank 0's values for all buffers. "local" does not
    synchronize them. A dict such as {"*.codes": "broadcast"} selects the rule by buffer name, and the first matching
    pattern wins; an explicit "average" there applies to any kind of buffer.

    With "allreduce", DDP broadcasts buffers as usual. Those of a plain module are synchronized in `averaged()` and
    `consensus_()`.
    """

    overlap_steps: int = Field(default=0, ge=0, le=MOST)
    """The number of local steps that a round's exchange may overlap with.

    The round's correction is applied after these steps. With 0, rounds block.
    """

    parts: int = Field(default=1, ge=1, le=MOST)
    """The number of fragments in which the model is exchanged.

    The fragments are sent in turn, evenly spaced over the period. Their number must divide the period. `global_every`
    and `outer_momentum` count whole passes over the model, not fragments.
    """

    message_dtype: Literal["bfloat16", "float16"] | None = None
    """A half-precision dtype in which to send wider parameters. It halves the bytes and preserves the average."""

    message_path: Literal["auto", "host", "device"] = "auto"
    """How parameters on an accelerator are sent: over gloo with "host" and "auto", over NCCL with "device"."""

    bucket_mb: float = Field(default=25.0, gt=0.0, le=1e6, allow_inf_nan=False)
    """The maximum size of a bucket before compression, in MB (10^6 bytes).

    If it is not set, 1-bit sync on an accelerator uses a sixteenth of the model, and at least 100 MB.
    """

    timeout: float = Field(default=300.0, gt=0.0, lt=1e9, allow_inf_nan=False)
    """The number of seconds to wait for a peer before raising an error."""

    on_nonfinite: Literal["skip", "raise"] = "skip"
    """What to do when a round finds infinite or NaN parameters, which are never sent to other workers.

    "skip" restores them from the neighbors and warns. "raise" raises an error.
    """

    on_peer_loss: Literal["raise", "continue"] = "raise"
    """What to do when a peer is lost.

    "raise" raises `PeerLost`. With "continue" (gloo), the surviving workers, if they are a majority, build a new graph
    of the same name, take one exact average and continue training. `optimizer.rounds.transport.size` is the number of
    survivors.
    """

    sync_init: bool = True
    """Whether to broadcast the parameters and buffers of rank 0 at construction."""

    exact_checkpoints: bool = True
    """Whether the Trainer, Accelerate and DeepSpeed save each worker's own state, which allows a bit-exact resume.

    If False, they save only the workers' average, which takes as much space as a plain checkpoint.
    """

    host_size: Annotated[int, Field(ge=1, le=MOST)] | Literal["auto"] | None = None
    """The number of consecutive ranks that average their gradients and act as one worker.

    "auto" groups the ranks of each host, and 1 makes each rank a worker. For the quantized all-reduce, None means
    "auto". For the other methods, None means 1, and the option applies to the Trainer, Accelerate and `decent_opt.run`
    with DDP.
    """

    shard_state: bool = False
    """With DDP inside hosts, whether to shard the optimizer state across the ranks of a host (ZeRO 1).

    Each rank then keeps the base optimizer's state and this library's state for a subset of the parameters. Every step
    waits for a broadcast of the updated parameters inside the host, which sends half the bytes of DDP's all-reduce.
    """

    shard_group_size: Annotated[int, Field(ge=1, le=MOST)] | Literal["host"] | None = None
    """With ZeRO stages 1 to 3 or FSDP2, the number of consecutive ranks that together hold one replica.

    "host" means the ranks of each host. With None, the launcher's "allreduce" keeps the script's own sharding, and all
    other methods and entry points use "host". With `decentralize`, the mesh of an FSDP2 model defines the groups.
    """

    report: bool = Field(default=True, repr=False)  # ranks compare the repr, and may differ in this option
    """Whether rank 0 prints the method, its costs and advice to stderr. DECENT_OPT_REPORT=0 also silences them."""

    def __init__(self, /, **options: Any) -> None:
        for name in options:
            if name not in type(self).model_fields:
                raise ConfigError(unknown(name, options[name], type(self).model_fields))
        options = {**_implied_options(options), **options}
        try:
            super().__init__(**options)
        except ValidationError as error:
            name = str(error.errors(include_url=False)[0]["loc"][0])
            hint = value_hint(options[name], partial(self._accepts, name))
            raise ConfigError(f"{name} must be {ALLOWED[name]}, got {short_repr(options[name])}{hint}") from None
        names = _method_options(options)
        for name in names:
            if self.algorithm != (method := METHOD_OF_OPTION[name]):
                other = "algorithm" if name == names[0] else names[0]
                raise ConfigError(
                    f'algorithm must be "{method}" when {name} is set, got {self.algorithm!r}. Remove {name} or '
                    f"{other}."
                )
        if not self.has_rounds:
            self._check_gradient_options()
            return
        if self.algorithm == "onebit" and not self.sync_init:
            raise ConfigError('sync_init must be True with algorithm="onebit", got False. Remove it, or use "pd".')
        if self.algorithm == "onebit" and (self.owner_momentum or self.outer_rate != 1):
            super().__init__(**_with_outer_step(options))
        period = 1 if self.algorithm == "onebit" and "period" not in options else self.period
        periods = periods_of(period)
        if any(p % self.parts for p in periods):
            raise ConfigError(f"parts must be {ALLOWED['parts']} ({short_repr(period)}), got {self.parts}")
        if self.overlap_steps > (between := min(periods) // self.parts):
            allowed = f"{ALLOWED['overlap_steps']} ({between})"
            raise ConfigError(f"overlap_steps must be {allowed}, got {self.overlap_steps}")
        if self.momentum_sync == "average" and (self.overlap_steps or self.parts > 1 or isinstance(self.period, str)):
            if self.overlap_steps:
                conflict = "overlap_steps"
            elif self.parts > 1:
                conflict = "parts"
            else:
                conflict = 'period="auto"'
            raise ConfigError(f"momentum_sync must be \"local\" with {conflict}, got 'average'")
        if self.shard_state and not self.exact_checkpoints:
            raise ConfigError("exact_checkpoints must be True with shard_state, got False")
        self._check_reducer_options()
        self._check_algorithm()

    @classmethod
    def _accepts(cls, name: str, value: object) -> bool:
        """Return whether a value is valid for a field, regardless of the other options."""
        try:
            BaseModel.__init__(cls.__new__(cls), **{name: value})
        except ValidationError:
            return False
        return True

    def _check_gradient_options(self) -> None:
        """Reject the options of rounds, which would have no effect on a method that averages gradients."""
        if self.lossless and self.bits != type(self).model_fields["bits"].default:
            raise ConfigError(f"bits must be unset with lossless, which quantizes nothing, got {self.bits}.")
        for name in sorted(self.active_options() - GRADIENT_METHODS[self.algorithm]):
            raise ConfigError(
                f'{name} must not be set with algorithm="{self.algorithm}", which averages the gradients of all '
                f"workers at every step, got {short_repr(getattr(self, name))}. Remove it, or choose another algorithm."
            )

    def _check_reducer_options(self) -> None:
        """Validate the options of the reducers' step, `outer_rate` and `owner_momentum`.

        They require a global model, and exclude options that would feed their extra movement back into the next steps.
        """
        has_global_model = (self.algorithm, str(self.topology).strip()) == ("cpd", "common")
        for name, plain, words in (("outer_rate", 1, "an outer_rate above 1"), ("owner_momentum", 0, "owner_momentum")):
            if (value := getattr(self, name)) != plain and not has_global_model:
                raise ConfigError(
                    f'{name} must be {plain} unless algorithm="cpd" and topology="common", got {value}. As a shorthand '
                    'for both, set algorithm="onebit" and no topology.'
                )
            if value > plain:
                for other in ("momentum_pull", "outer_momentum"):
                    if getattr(self, other):
                        raise ConfigError(f"{other} must be 0 with {words}, got {getattr(self, other)}")

    def _check_algorithm(self) -> None:
        """Reject options that the selected algorithm does not support."""
        if self.sync_init and not replaces_default(self.active_options(), self.period):
            return  # the preset selects the algorithm once the optimizer is known
        if self.algorithm == "pd" and self.overlap_steps and isinstance(self.gamma, str):
            raise ConfigError(f"gamma must be None or a number > 0 and <= 1 with overlap_steps, got {self.gamma!r}")
        cpd_options = ["compressor", "order", "dense", "seed"]
        if not self.overlap_steps:
            cpd_options.append("gamma")
        unsupported: dict[str, dict[str, tuple[object, str]]] = {
            "pd": dict.fromkeys(cpd_options, (None, "unset")),
            "cpd": {"overlap_steps": (0, "0"), "message_dtype": (None, "None"), "momentum_sync": ("local", '"local"')},
        }
        for name, (value, allowed) in unsupported["pd" if self.algorithm == "pd" else "cpd"].items():
            if name in self.model_fields_set and getattr(self, name) != value:
                got = short_repr(getattr(self, name))
                if self.algorithm == "pd":
                    got += '; it requires algorithm="cpd"' + (" or overlap_steps" if name == "gamma" else "")
                raise ConfigError(f'{name} must be {allowed} with algorithm="{self.algorithm}", got {got}')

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
        config = cls(**{**defaults, **_gradient_method(given), **given})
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
    def keeps_sharding(self) -> bool:
        """Whether a model may stay sharded across hosts, as opposed to needing one replica per shard group."""
        return self.algorithm == "allreduce" and self.shard_group_size is None

    @property
    def explicit_timeout(self) -> float | None:
        """`timeout` if it is set. Otherwise None, which stands for the timeout of the framework's process group."""
        return self.timeout if "timeout" in self.model_fields_set else None

    def given(self) -> dict[str, Any]:
        """Return the explicitly set options."""
        return {name: getattr(self, name) for name in type(self).model_fields if name in self.model_fields_set}

    def active_options(self) -> set[str]:
        """Return the names of the explicitly set options, except those that only switch a feature off."""
        fields = type(self).model_fields
        given = self.given().items()
        return {name for name, value in given if name in _WITHOUT_NEUTRAL_VALUE or value != fields[name].default}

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

    def __setstate__(self, state: dict[Any, Any]) -> None:
        super().__setstate__(state)
        for name, option in type(self).model_fields.items():
            self.__dict__.setdefault(name, option.default)  # the field may be newer than the pickle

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
        # The compressor registry validates names later. Compressor objects are accepted as they are.
        if (isinstance(value, str) and value.strip()) or hasattr(value, "decode_add_"):
            return value
        raise ValueError

    @field_validator("topology", mode="before")
    @classmethod
    def _check_topology(cls, value: object) -> object:
        return plain_topology(value)
