"""The options of a run: their types, defaults, documentation and accepted values, each on its own.

The defaults are those of the papers. A method's preset (`presets.py`) replaces some of them, and `method_rules.py` has
the rules that involve several options.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, Field, ValidationInfo, WithJsonSchema, field_validator

from decent_opt._upgrades import upgrade_config
from decent_opt.config.values import (
    COMPRESSOR_SCHEMA,
    MAX_INTEGER,
    PERIOD_SCHEMA,
    TOPOLOGY_SCHEMA,
    plain_period,
    plain_scalar,
    plain_topology,
)

_COUNT = "from {} to 10**15"

# The accepted values of each option, as worded in error messages.
ALLOWED = {
    "period": f"an integer {_COUNT.format(1)}, a list of (from_step, period) pairs whose from_step starts at 0 and "
    'increases, or "auto"',
    "topology": "a name, an (n, n) weight matrix, a networkx.Graph, a list of these (one per round), or a Topology",
    "warmup_steps": f"an integer {_COUNT.format(0)}",
    "global_every": f"None or an integer {_COUNT.format(1)}",
    "outer_momentum": "a number >= 0 and < 1",
    "momentum_sync": '"local" or "average"',
    "averaged_moment": "True or False",
    "scale_steps": "True or False",
    "algorithm": '"allreduce", "cpd", "sparse", "onebit", "pd", "cpd-paper" or "blocks"',
    "bits": "2, 3 or 4",
    "lossless": "True or False",
    "micro_batches": f"None or an integer {_COUNT.format(1)}",
    "cache_device": 'None, "cpu" or "gpu"',
    "cache_gb": "None or a number from 0 to 10**6",
    "strict_cache": "True or False",
    "cached_export": "True, False or a list of the name patterns that stay in float32",
    "tau": 'None, a number > 0 and <= 1, or "auto"',
    "estimator": 'None, "error_feedback", "unbiased", "control_variate" or "cyclic"',
    "weight_share": 'a number from 0.01 to 1, or "auto"',
    "compressor": 'a name ("sign", "topk:share=0.01", ...) or a Compressor (for algorithm="cpd")',
    "order": '"paper" or "fresh"',
    "gamma": 'None, a number > 0 and <= 1, "theory" or "auto"',
    "dense": "a list of parameter name patterns",
    "seed": "an integer from -2**63 to 2**63 - 1",
    "buffers": 'None, "average", "broadcast" or "local", or a dict that maps name patterns to one of these',
    "overlap_steps": "an integer from 0 to the number of steps between two rounds",
    "parts": "None or an integer >= 1 that divides the period",
    "message_dtype": 'None, "bfloat16" or "float16"',
    "message_path": '"auto", "host" or "device"',
    "bucket_mb": "None or a number > 0 and <= 10**6",
    "timeout": "None or a number of seconds > 0 and < 10**9",
    "on_nonfinite": '"skip" or "raise"',
    "on_peer_loss": '"raise" or "continue"',
    "sync_init": "True or False",
    "exact_checkpoints": "True or False",
    "recovery": "True or False",
    "host_size": f'None, "auto" or an integer {_COUNT.format(1)}',
    "shard_state": "True or False",
    "shard_group_size": f'None, "host" or an integer {_COUNT.format(1)}',
    "report": "True or False",
}


Period = int | list[tuple[int, int]] | str
BufferRule = Literal["average", "broadcast", "local"]


class OptionSchema(BaseModel):
    """The fields of `DecentConfig`, without the rules between them."""

    model_config = ConfigDict(
        extra="forbid", frozen=True, arbitrary_types_allowed=True, strict=True, use_attribute_docstrings=True
    )

    period: Annotated[Period, WithJsonSchema(PERIOD_SCHEMA)] = 8
    """The number of local steps per round, p >= 1.

    A list of (from_step, p) pairs sets the period p for the steps after from_step. "auto", as in the preset of "cpd",
    fits it to the network, so that exchanges cost at most 5 % of the training time; "auto:share=0.1" allows 10 %.
    If it is not given, "cpd" averages quantized gradients while the learning rate is too high for the weights.
    """

    topology: Annotated[Any, WithJsonSchema(TOPOLOGY_SCHEMA)] = "ring"
    """The communication graph, which determines the workers that mix with each other.

    It is a name ("ring", "complete", ...), a doubly stochastic matrix of shape (n, n), a list of these (one per round),
    a graph or a `Topology`. It is validated once the number of workers is known.
    """

    warmup_steps: int = Field(default=0, ge=0, le=MAX_INTEGER)
    """The number of initial steps that average gradients exactly, as plain DDP does. The method starts after them."""

    global_every: int | None = Field(default=None, ge=1, le=MAX_INTEGER)
    """If set to H, every H-th round is an exact average over all workers (Gossip-PGA, arXiv 2105.09080)."""

    outer_momentum: float = Field(default=0.0, ge=0.0, lt=1.0, allow_inf_nan=False)
    """The coefficient 0 <= beta < 1 of slow momentum over gossip. It adds two state tensors and no traffic."""

    momentum_sync: Literal["local", "average"] = "local"
    """Whether rounds also mix the optimizer's momentum.

    "local" keeps the momentum on its worker, as in the paper. "average" mixes it with the same matrix W.
    """

    averaged_moment: bool = False
    """For Adam and AdamW, whether local steps use the second moment of the workers' mean gradient, as under DDP."""

    scale_steps: bool = False
    """Whether local steps are lengthened, by at most sqrt(n), so that their mean is as long as DDP's step.

    "cpd" and "onebit" set it. It has no effect with unclipped SGD, with `averaged_moment`, on a large rate, or with an
    optimizer whose update rule is unknown.
    """

    algorithm: Literal["allreduce", "cpd", "sparse", "onebit", "pd", "cpd-paper", "blocks"] = "allreduce"
    """The name of the method, in any letter case. It selects a preset, of which each other option changes only itself.

    "allreduce" averages quantized gradients at every step, so replicas stay bit-identical. "sparse" sends part of each
    gradient at 2 bits, and "blocks" a random fraction (m/n blocks). The others take local steps: "cpd" sends compressed
    differences from public copies (CPD-SGDM), "cpd-paper" does so with the paper's settings, "onebit" is "cpd" with
    a period of 1, and "pd" sends parameters (PD-SGDM). `Decentralized` and `GossipState` default to "cpd".
    """

    bits: int = Field(default=4, ge=2, le=4)
    """For "allreduce" and "sparse", the bits per gradient element.

    If it is not given, "sparse" uses 2, and 4 for the whole gradients of a model that Muon trains.
    """

    lossless: bool = False
    """For "allreduce", whether gradients are sent unquantized. A sharded model still gains from its weight cache."""

    micro_batches: int | None = Field(default=None, ge=1, le=MAX_INTEGER)
    """For a model that is sharded across hosts, the number of backward passes per optimizer step.

    Gradients then cross the network only in the last one, or when the script accesses them. None follows the framework,
    which does not know the number in a plain FSDP2 or FSDP1 loop. 1 sends them in every pass, also with DeepSpeed.
    """

    strict_cache: bool = False
    """Compare a sharded model's weights with their cache at every all-gather, not once per forward pass."""

    cache_device: Literal["cpu", "gpu"] | None = None
    """Where a model that is sharded across hosts keeps its weight cache and held gradients.

    None means "cpu", or "gpu" if the GPU shares the host's memory.
    """

    cache_gb: float | None = Field(default=None, ge=0, le=1e6, allow_inf_nan=False)
    """The limit for the weight cache and held gradients, in GB per rank. The rest crosses the network at every use.

    None means this rank's share of half the available host memory, and no limit on a GPU with its own memory.
    """

    cached_export: bool | list[str] = False
    """Whether verl and TRL send their inference engines an FSDP model's weights from the cache, rounded as in training.

    That is exact only if the engine casts them to the same dtype anyway. A list turns it on too, and has the name
    patterns ("*.mlp.gate.weight") of the weights that the engine keeps in float32.
    """

    tau: Annotated[float, Field(gt=0, le=1)] | Literal["auto"] | None = None
    """For "blocks", the fraction of each gradient that a worker sends. None means 1 / workers.

    With "sparse" or `estimator="cyclic"`, it must be 1/p for an integer p up to 64, and None means 1/2. The preset
    "sparse" has "auto", which fits it to the link and the learning rate, or 1/2 if `weight_share` is a number.
    """

    estimator: Literal["error_feedback", "unbiased", "control_variate", "cyclic"] | None = None
    """For "blocks", how the mean gradient is estimated from the blocks.

    "cyclic" quantizes the blocks, sends them in turn, and keeps the script's sharding. None means "cyclic" with ZeRO
    stages 1 to 3, FSDP1, Megatron and `replicate`, and otherwise "error_feedback".
    """

    weight_share: Annotated[float, Field(ge=0.01, le=1)] | Literal["auto"] = 1.0
    """For a model that is sharded across hosts, the fraction of each parameter's weights that move in a step.

    The other updates accumulate until they are among the largest. It works with "allreduce" and "sparse". The
    preset "sparse" has "auto", which follows `tau`, or 0.1 if `tau` is a number.
    """

    compressor: Annotated[Any, WithJsonSchema(COMPRESSOR_SCHEMA)] = "sign"
    """For "cpd" and "onebit", the compressor that is applied to the differences.

    It is a name with options or a `Compressor`. `decent-opt compressors` lists the names.
    """

    order: Literal["paper", "fresh"] = "paper"
    """For "cpd", the order of mixing and sending within a round.

    "paper" mixes with the public copies of the previous round, and communication overlaps with the next local steps.
    "fresh" sends first, blocks, and then mixes with the updated copies.
    """

    gamma: float | Literal["theory", "auto"] | None = None
    """The consensus step size, 0 < gamma <= 1.

    None selects a stable value for the compressor and the delay of its messages: 0.8 with the preset of "cpd".
    "theory" selects a provably stable value, which is 30 to 500 times smaller. "auto" starts at a quarter of the value
    that suits the compressor and raises it as long as the public copies keep up. With "pd", it needs `overlap_steps`.
    """

    dense: list[str] = []
    """For "cpd", name patterns ("*.bias", "*norm*") of the parameters that are sent uncompressed."""

    seed: int = Field(default=0, ge=-(2**63), lt=2**63)
    """For "cpd", the seed of random compressors. For "blocks", that of the sampled blocks."""

    buffers: BufferRule | dict[str, BufferRule] | None = None
    """How to synchronize the buffers that change during training.

    "average" mixes them in rounds like parameters and averages them in `consensus_`, but uses rank 0's values where a
    mean is meaningless (masks, unit vectors). "broadcast" uses rank 0's values for all buffers. "local" does not
    synchronize them. A dict such as {"*.codes": "broadcast"} selects the rule by buffer name, and the first matching
    pattern wins; an explicit "average" there applies to any kind of buffer.

    None means "average" with local steps and for a plain module. Otherwise it leaves buffers to the framework, so that
    DDP broadcasts them as usual. With "allreduce", the rules apply in `averaged()` and `consensus_()`.
    """

    overlap_steps: int = Field(default=0, ge=0, le=MAX_INTEGER)
    """The number of local steps that a round's exchange may overlap with.

    The round's correction is applied after these steps. With 0, rounds block.
    """

    parts: int | None = Field(default=1, ge=1, le=MAX_INTEGER)
    """The number of fragments in which the model is exchanged.

    The fragments are sent in turn, evenly spaced over the period. Their number must divide the period. None, as in the
    preset of "cpd", means one per step, up to 64. `global_every` and `outer_momentum` count whole passes.
    """

    message_dtype: Literal["bfloat16", "float16"] | None = None
    """A half-precision dtype in which to send wider parameters. It halves the bytes and preserves the average."""

    message_path: Literal["auto", "host", "device"] = "auto"
    """How parameters on an accelerator are sent: over gloo with "host" and "auto", over NCCL with "device"."""

    bucket_mb: float | None = Field(default=None, gt=0.0, le=1e6, allow_inf_nan=False)
    """The maximum size of a bucket before compression, in MB (10^6 bytes). None means 25."""

    timeout: float | None = Field(default=None, gt=0.0, lt=1e9, allow_inf_nan=False)
    """The number of seconds to wait for a peer. None means the timeout of the framework's process group, or 300."""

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
    """Whether the Trainer, Accelerate and DeepSpeed save each worker's own state, which a bit-exact resume needs.

    If False, they save only the workers' average, which takes as much space as a plain checkpoint.
    """

    recovery: bool = False
    """Whether each host of a Trainer keeps enough at every save to continue if the other hosts' disks are lost."""

    host_size: Annotated[int, Field(ge=1, le=MAX_INTEGER)] | Literal["auto"] | None = None
    """The number of consecutive ranks that average their gradients and act as one worker.

    "auto" groups the ranks of each host, and 1 makes each rank a worker. For the quantized all-reduce, None means
    "auto". So it does for "cpd" and "onebit", unless something prevents it. For "pd" and "cpd-paper", None means 1.
    """

    shard_state: bool = False
    """With DDP inside hosts, whether to shard the optimizer state across the ranks of a host (ZeRO 1).

    Each rank then keeps the base optimizer's state and this library's state for a subset of the parameters. Every step
    waits for a broadcast of the updated parameters inside the host, which sends half the bytes of DDP's all-reduce.
    """

    shard_group_size: Annotated[int, Field(ge=1, le=MAX_INTEGER)] | Literal["host"] | None = None
    """With ZeRO stages 1 to 3 or FSDP2, the number of consecutive ranks that together hold one replica.

    "host" means the ranks of each host. With None, local steps and random blocks use "host", and the other methods
    keep the script's own sharding. With `decentralize`, the mesh of an FSDP2 model defines the groups.
    """

    report: bool = Field(default=True, repr=False)  # ranks compare the repr, and may differ in this option
    """Whether rank 0 prints the method, its costs and advice to stderr. DECENT_OPT_REPORT=0 also silences them."""

    def given(self) -> dict[str, Any]:
        """Return the explicitly set options."""
        return {name: getattr(self, name) for name in type(self).model_fields if name in self.model_fields_set}

    def __setstate__(self, state: dict[Any, Any]) -> None:
        upgrade_config(state, {name: option.default for name, option in type(self).model_fields.items()})
        super().__setstate__(state)
        for name, option in type(self).model_fields.items():
            self.__dict__.setdefault(name, option.default)  # the field may be newer than the pickle
        for name in {"bucket_mb", "buffers", "timeout"} - self.model_fields_set:
            self.__dict__[name] = None  # up to 0.6.0, only `model_fields_set` told that they were not set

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
        if isinstance(value, str) and value.strip():
            name, colon, options = value.partition(":")
            return name.lower() + colon + options
        if hasattr(value, "decode_add_"):
            return value
        raise ValueError

    @field_validator("topology", mode="before")
    @classmethod
    def _check_topology(cls, value: object) -> object:
        return plain_topology(value)

    @field_validator("*", mode="before")  # pydantic runs the last of these validators first.
    @classmethod
    def _respell(cls, value: object, info: ValidationInfo) -> object:
        """Accept any spelling that has only one meaning. pydantic's lax mode would also take True for the number 1."""
        name = str(info.field_name)
        if name == "compressor":  # The options of a custom one may be case-sensitive, as name patterns are.
            return value
        if name == "dense":
            return [value] if isinstance(value, str) else value
        if name == "buffers" and isinstance(value, dict):
            return {pattern: plain_scalar(rule) for pattern, rule in value.items()}
        value = plain_scalar(value)
        is_flag = isinstance(cls.model_fields[name].default, bool)
        return bool(value) if is_flag and type(value) is int and value in (0, 1) else value
