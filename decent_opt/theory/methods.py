"""The methods that the planner compares: the baselines, torch's communication hooks, and this package's methods.

Each function yields the variants of one method, which differ in their period and layout, and `plan` takes the best.
The formulas are in `time` and `memory`, the device's costs in `overhead`, and the measured losses in `evidence`.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from decent_opt.config import DecentConfig
from decent_opt.theory import host_memory, memory
from decent_opt.theory.collectives import Group
from decent_opt.theory.message_sizes import gradient_bits, to_other_hosts
from decent_opt.theory.overhead import COPIES, OUTER_MOMENTUM_COPIES
from decent_opt.theory.time import BUCKET, Exchange, Job
from decent_opt.theory.workload import ModelShape

DDP = "DDP"
SHARDED_DDP = "HSDP"
FSDP = "FSDP/ZeRO-3"
ZERO2 = "ZeRO-2"
MEGATRON = "Megatron"
MEGATRON_INSTANCES = "Megatron, instance per host"
BF16_HOOK = "DDP, bf16 hook"

RANK = 4  # of PowerSGD
TAU = 0.25  # the fraction of gradient blocks that was sent in the measured runs

SIGN_CODEC = COPIES["cpd"]
DENSE_CODEC = COPIES["pd"]

QUANTIZED_BITS = (4, 3, 2)
DEFAULT_BITS = 4
LOSSLESS = "allreduce, lossless"
CYCLIC = "cyclic"  # the key of the preset `sparse`
CPD = "cpd"
PRESET_BITS = 2

PERIODS = (4, 8, 16, 32, 64, 128, 256)

# The fraction of steps spent in warm-up when AdamW pretrains or fine-tunes a model (docs/papers.md).
WARMUP, WARMUP_PRETRAINED = 0.3, 0.2

ONE_PEER = "one-peer-exponential"
MOST_NEIGHBOURS = {"ring": 2, "auto": 4, ONE_PEER: 1}

Mixes = Literal["ranks", "hosts", "shards", "world"]
"""What holds one replica: each rank, a host that runs DDP, a shard group (usually a host), or all GPUs together."""

# `Method.kind` -> the algorithm, or torch's hook, of which it is a variant. These are the keys of `COPIES`.
FAMILIES = {
    "gradient signs": "cpd",
    "parameters": "pd",
    "one peer": "pd",
    "average": "pd",
    "hidden": "pd",
    "blocks": "pd",
}


@dataclass(frozen=True)
class Method:
    """One variant of a data-parallel training method.

    Attributes:
        exchange: What it sends and when, after any warm-up.
        memory: The bytes per GPU in addition to parameters, gradients, base optimizer state and activations.
        key: The name under which `evidence` lists its losses.
        options: Its `DecentConfig` options; empty for baselines and DDP hooks.
        period: The number of steps in which the whole model is exchanged once.
        mixes: What holds one replica.
        warmup: The fraction of steps in which gradients are averaged as in DDP.
    """

    name: str
    exchange: Exchange
    memory: float
    key: str
    options: dict[str, Any] = field(default_factory=dict)
    period: int = 1
    mixes: Mixes = "ranks"
    warmup: float = 0.0

    @property
    def sharded(self) -> bool:
        """Whether the model is sharded, inside each host or over all GPUs."""
        return self.mixes in ("shards", "world")

    @property
    def baseline(self) -> bool:
        """Whether it is what one would run without this package: DDP, its bf16 hook, or a sharding engine."""
        return self.key in ("ddp", "bf16")

    @property
    def changes_training(self) -> bool:
        """Whether it changes more than the default does: with noisier gradients, or with replicas that differ."""
        return not self.baseline and self.key not in (quantized_key(DEFAULT_BITS), LOSSLESS)

    @property
    def local_steps(self) -> bool:
        """Whether each worker steps on its own gradients, so that replicas differ."""
        return bool(self.options) and not self.quantized

    @property
    def local_adamw(self) -> bool:
        """Whether the script must use the optimizer `LocalAdamW`."""
        return "outer_momentum" in self.options

    @property
    def family(self) -> str:
        """The algorithm that this is a variant of, such as "pd"."""
        return FAMILIES.get(self.kind, self.kind)

    @property
    def quantized(self) -> bool:
        """Whether it is the quantized all-reduce, or `sparse`, which runs inside it."""
        return self.options.get("algorithm") == "allreduce" or self.is_sparse

    @property
    def is_sparse(self) -> bool:
        """Whether it is the preset `sparse`."""
        return self.key == CYCLIC

    @property
    def cached(self) -> bool:
        """Whether it keeps the script's sharding over all GPUs, and caches the other hosts' weights."""
        return self.quantized and self.mixes == "world"

    @property
    def caches_on_host(self) -> bool:
        """Whether it has a weight cache in host memory."""
        return self.cached and "cache_device" not in self.options

    @property
    def is_default(self) -> bool:
        """Whether `decent-opt run` selects it by default, for a script with DDP or for one that shards the model."""
        return self.options.get("bits") == DEFAULT_BITS and (self.caches_on_host or not self.sharded)

    @property
    def is_preset(self) -> bool:
        """Whether it changes the training with no more than a method's name, or with `bits`, as in the benchmarks."""
        return "cache_device" not in self.options and self.key in (quantized_key(PRESET_BITS), CYCLIC, CPD)

    @property
    def kind(self) -> str:
        """The method that this is a variant of. The plan shows the best variant of each."""
        return "allreduce" if self.quantized and not self.is_sparse else self.key

    @property
    def shard_state(self) -> bool:
        """Whether each GPU holds the whole model but only a shard of the optimizer state."""
        return bool(self.options.get("shard_state"))

    def with_period(self, period: int) -> Method:
        """Return the method with an exchange of the whole model in every `period` steps."""
        return replace(self, period=period, exchange=replace(self.exchange, period=period))

    def held(self, job: Job) -> float:
        """Return the bytes, in float32, of the parameters that one GPU exchanges."""
        return job.nbytes / (job.gpus_per_host if self.sharded or self.shard_state else 1)

    def workers(self, job: Job) -> int:
        """Return the number of workers that communicate with each other: ranks or hosts."""
        return job.workers if self.mixes == "ranks" else job.hosts


def in_layout(job: Job, mixes: Mixes) -> Job:
    """Return the job as a layout runs it.

    A shard group counts as one host. ZeRO, Megatron, and FSDP2 under Accelerate keep bfloat16 weights in float32 to
    train them.
    """
    if mixes == "shards" and job.shard_group_size is not None:
        job = replace(job, gpus_per_host=job.shard_group_size)
    if mixes in ("shards", "world") and job.trains_in_bf16 and (job.uses_zero or job.uses_megatron or job.trainer):
        job = replace(job, precision="bf16-mixed")
    return job


def neighbours(topology: str, workers: int) -> int:
    """Return the number of neighbors that a worker sends to."""
    return min(MOST_NEIGHBOURS[topology], workers - 1)


def leaving(topology: str, workers: int, group: int) -> float:
    """Return the number of full-model messages that leave a host in one exchange.

    Args:
        group: The number of workers per host, which have consecutive ranks.
    """
    if topology == "auto" and workers <= 5:
        return group * (workers - group)
    if workers <= 2:
        return workers - 1
    if topology == ONE_PEER:  # to the peer at distance 1, then 2, 4, ...
        hops = [2**power for power in range((workers - 1).bit_length())]
        return sum(min(hop, group, workers - hop) for hop in hops) / len(hops)
    away = [1] if topology == "ring" else [1, round(workers**0.5)]
    return sum(2 * min(step, group) for step in away)


def methods(job: Job, sign_codec: float = SIGN_CODEC) -> list[Method]:
    """Return all variants of all methods, with the simplest baseline first.

    Args:
        sign_codec: The compute time of a 1-bit round, in copies of the model. Pass it if it was measured.
    """
    if job.uses_megatron:  # It supports neither local steps nor `shard_group_size`.
        job = in_layout(job, "world")
        return [*megatron(job)] if job.single_host else [*megatron(job), *across_hosts(job)]
    found = [*ddp(job), *gradients(job, sign_codec)]
    if job.trainer:  # it has no option for DDP's communication hooks
        found = [method for method in found if method.key == "ddp"]
    for mixes in _replica_layouts(job):
        found += _between_replicas(in_layout(job, mixes), mixes, sign_codec)
    if not job.single_host:  # the launcher leaves sharding inside a host alone
        found += across_hosts(in_layout(job, "world"))
    found = list(_for_trainer(found)) if job.trainer else found
    return [
        replace(method, memory=method.memory + _layout_memory(in_layout(job, method.mixes), method))
        for method in found
        if method.sharded or not job.must_shard
    ]


def _replica_layouts(job: Job) -> list[Mixes]:
    """Return the layouts with several replicas that a job can use."""
    if job.must_shard:
        return [] if job.single_host else ["shards"]
    return ["ranks", "hosts", "shards"] if job.gpus_per_host > 1 else ["ranks"]


def _between_replicas(job: Job, mixes: Mixes, sign_codec: float) -> Iterator[Method]:
    """Yield this package's methods for a layout with several replicas."""
    if mixes != "ranks" or job.gpus_per_host == 1:  # the quantized all-reduce detects hosts itself
        yield from quantized(job, mixes)
    if job.offload:  # FSDP2 does not support local steps with it, and their cost with ZeRO was not counted
        return
    local = []
    if mixes != "ranks" or job.gpus_per_host == 1:  # the preset makes each host one worker
        local.append(cpd(job, mixes, sign_codec))
    if mixes != "hosts":  # uncompressed rounds always block if each host runs DDP
        local += hidden_parameters(job, mixes)
    local += parameters(job, mixes)
    group = {} if job.shard_group_size is None else {"shard_group_size": job.shard_group_size}
    for method in local:
        if not (method.local_adamw and job.uses_zero):
            yield replace(method, options=method.options | group)


def _layout_memory(job: Job, method: Method) -> float:
    """Return the bytes of DDP's buckets inside a host, and of the float32 remainders of bfloat16 parameters."""
    buckets = memory.ddp_buckets(job) if method.mixes == "hosts" else 0.0
    if not (method.local_steps and job.trains_in_bf16):
        return buckets
    return buckets + method.held(job)


def _for_trainer(found: list[Method]) -> Iterator[Method]:
    """Adapt the methods to a Trainer, which groups ranks by `host_size` and then needs one of torch's optimizers."""
    for method in found:
        if method.mixes == "ranks" or not method.options or method.quantized or method.key == CPD:
            yield method
        elif not method.local_adamw:
            shards = {"shard_state": True} if method.sharded else {}
            yield replace(method, options={**method.options, "host_size": "auto", **shards}, mixes="hosts")
            if method.sharded:  # with the Trainer's own ZeRO or FSDP2 settings
                yield method


def ddp(job: Job) -> Iterator[Method]:
    """Yield the baselines, from the simplest to the most sharded, and torch's PowerSGD hook."""
    everyone = Group(job.hosts, job.gpus_per_host)
    sent = everyone.ring_share * job.gradient_bytes
    buckets = memory.ddp_buckets(job)
    yield Method(DDP, Exchange(sent, 1, 0, "backward", all_reduce=True), buckets, "ddp")
    if not job.trains_in_bf16:
        half = Exchange(sent / 2, 1, COPIES["bf16"], "backward", all_reduce=True)
        yield Method(BF16_HOOK, half, 1.5 * buckets, "bf16")
    if "shards" in _replica_layouts(job):
        across = Group(in_layout(job, "shards").hosts, 1)
        layer = job.gradient_bytes / memory.LAYERS
        shards = across.ring_share * job.scattered_bytes
        each_layer = Exchange(shards, 1, 0, "backward", all_reduce=True, group=across, bucket=layer)
        yield Method(SHARDED_DDP, each_layer, 0, "ddp", mixes="shards")
    # An all-gather or a reduce-scatter is half of a ring all-reduce. Prefetching overlaps them with the whole step.
    hops = 3 * memory.LAYERS * job.accumulation * (job.hosts - 1)
    collectives = Exchange(everyone.ring_share / 2 * job.fsdp_bytes, hops, 0, "hides", same_backend=True)
    yield Method(ZERO2 if job.engine == "zero2" else FSDP, collectives, 0, "ddp", mixes="world")
    # PowerSGD runs three sequential all-reduces: the vectors, and each matrix's factors P and Q with `RANK` columns.
    # Its compression ratio depends on the matrices' width, for which we assume a typical transformer.
    low_rank = min(1.0, 2 * RANK / ModelShape.typical(job.trained).width)
    compressed = Exchange(low_rank * sent, 3, COPIES["powersgd"], "backward", all_reduce=True)
    yield Method(f"DDP, PowerSGD rank {RANK}", compressed, (2 + low_rank) * buckets, "powersgd")


def megatron(job: Job) -> Iterator[Method]:
    """Yield Megatron's distributed optimizer over all GPUs, and with one instance per host.

    Both are assumed to set `overlap_grad_reduce`. The `exchange` covers only the gradients.
    """
    layer = job.reduced_bytes / memory.LAYERS
    sent = (1 - 1 / job.workers) * job.reduced_bytes
    scatter = Exchange(sent, job.hosts - 1, 0, "backward", bucket=layer, same_backend=True)
    yield Method(MEGATRON, scatter, 0, "ddp", mixes="world")
    if job.gpus_per_host > 1:
        across = Group(job.hosts, 1)
        sent = across.ring_share * job.reduced_bytes
        all_reduce = Exchange(sent, 1, 0, "backward", all_reduce=True, group=across, bucket=layer)
        yield Method(MEGATRON_INSTANCES, all_reduce, 0, "ddp", mixes="shards")


def gradients(job: Job, sign_codec: float) -> Iterator[Method]:
    """Yield this package's DDP hooks that send each worker's compressed gradient to all other workers."""
    across = job.gpus_per_host * (job.workers - job.gpus_per_host)
    decoding = sign_codec * (job.workers + 1) / 3  # a round on a ring encodes once and decodes two, as measured
    for name, share, codec, key in (
        ("DDP, 1-bit hook", 1 / 32, decoding, "gradient signs"),
        (f"DDP, {TAU:.0%} block hook", TAU, DENSE_CODEC, "blocks"),
    ):
        exchange = Exchange(across * share * job.nbytes, 1, codec, "backward")
        yield Method(name, exchange, memory.gathered(job, share), key)


def quantized(job: Job, mixes: Mixes) -> Iterator[Method]:
    """Yield the quantized all-reduce at each number of bits. It overlaps with the backward pass, except in ZeRO."""
    _, workers, held = _of(job, mixes)
    buckets = memory.ddp_buckets(job) if mixes == "ranks" else 0  # `methods` adds them for hosts
    layouts: dict[str, dict[str, Any]] = {
        "hosts": {"host_size": "auto"},
        "shards": {"shard_group_size": job.shard_group_size or "host"},
    }
    shards = job.gpus_per_host if mixes == "shards" else 1
    for bits in QUANTIZED_BITS:
        share = gradient_bits(job, bits, shards) / 32
        exchange = Exchange(
            sent=2 * (workers - 1) / workers * share * job.nbytes,
            messages=1 if workers == 2 else 2,
            codec=COPIES["allreduce"] / job.gpus_per_host,
            when="waits" if job.uses_zero else "backward",
            bucket=job.gradient_bytes / memory.LAYERS if mixes == "shards" else BUCKET,
            same_backend=True,
        )
        method = Method(
            f"allreduce, {bits} bits",
            exchange,
            buckets + memory.quantized(held, share),
            quantized_key(bits),
            {"algorithm": "allreduce", "bits": bits} | layouts.get(mixes, {}),
            mixes=mixes,
        )
        yield from _with_sparse(job, method, shards)


def across_hosts(job: Job) -> Iterator[Method]:
    """Yield the all-reduce of a model that is sharded over all GPUs. Its `exchange` covers only the gradients."""
    variants = [(quantized_key(bits), gradient_bits(job, bits, job.workers), {"bits": bits}) for bits in QUANTIZED_BITS]
    variants.append((LOSSLESS, 8 * job.reduced_bytes / job.trained, {"lossless": True}))
    for key, size, width in variants:
        options: dict[str, Any] = {"algorithm": "allreduce", **width}
        if job.reductions > 1 and not job.uses_zero:  # a plain FSDP2 loop does not know its last micro-batch
            options["micro_batches"] = job.accumulation
        sends = 1 if key == LOSSLESS else math.ceil(job.reductions / host_memory.MAX_MICRO_BATCHES)
        exchange = Exchange(
            sent=sends * to_other_hosts(job, size),
            messages=job.hosts - 1,
            codec=COPIES["allreduce"] / job.gpus_per_host,
            when="backward",
            bucket=job.gradient_bytes / memory.LAYERS,
            same_backend=True,
        )
        method = Method(f"{key}, host cache", exchange, memory.staging(job), key, options, mixes="world")
        yield from _with_sparse(job, method, job.workers)
        on_gpu = memory.staging(job) + host_memory.cache(job, key == LOSSLESS).nbytes
        yield Method(f"{key}, GPU cache", exchange, on_gpu, key, options | {"cache_device": "gpu"}, mixes="world")


def _with_sparse(job: Job, method: Method, shards: int) -> Iterator[Method]:
    """Yield a variant of the all-reduce and, if it has the preset's bits, `sparse` with whole gradients."""
    yield method
    preset = DecentConfig(algorithm="sparse")
    options = method.options | {"algorithm": "sparse"}
    if options.pop("bits", None) != preset.bits:
        return
    on_gpu = method.memory + (0.0 if job.offload else memory.public_weights(job, shards))
    yield Method(
        method.name.replace(method.key, "sparse"), method.exchange, on_gpu, CYCLIC, options, mixes=method.mixes
    )


def quantized_key(bits: int) -> str:
    """Return the `Method.key` of the quantized all-reduce. Each number of bits has its own evidence on loss."""
    return f"allreduce, {bits} bits"


def cpd(job: Job, mixes: Mixes, codec: float = SIGN_CODEC) -> Method:
    """Return the preset `cpd` with a period of 1. `plan.row_of` fits the period to the link, as a run does."""
    group, workers, held = _of(job, mixes)
    sent = leaving("auto", workers, group) * job.nbytes / 32
    in_step = job.gpus_per_host if mixes == "hosts" else 1
    exchange = Exchange(sent, 1, codec * held / job.nbytes, "hides", in_step=in_step)
    return Method(CPD, exchange, memory.signs(held, neighbours("auto", workers)), CPD, {"algorithm": CPD}, mixes=mixes)


def parameters(job: Job, mixes: Mixes) -> Iterator[Method]:
    """Yield blocking `pd`, which sends uncompressed parameters: on a ring, to one peer, or as an exact average."""
    group, workers, held = _of(job, mixes)
    from_scratch = job.optimizer == "adamw" and not job.pretrained
    options = _warmup_option(job) | ({"outer_momentum": 0.5} if from_scratch else {})
    optimizer, outer = (", LocalAdamW", OUTER_MOMENTUM_COPIES * held / job.nbytes) if from_scratch else ("", 0.0)
    bucket = memory.ROUND * job.nbytes / held

    def to_others(topology: str, period: int) -> Exchange:
        sent = leaving(topology, workers, group) * job.nbytes
        return Exchange(sent, 1, DENSE_CODEC * held / job.nbytes + outer, "waits", period, bucket=bucket)

    for period in PERIODS:
        for name, exchange, key, more in (
            ("", to_others("ring", period), "parameters", {"topology": "ring"}),
            (", one peer", to_others(ONE_PEER, period), "one peer", {"topology": ONE_PEER}),
            (
                ", exact average",
                averaging(job, mixes, outer, period),
                "average",
                {"topology": "ring", "global_every": 1},
            ),
        ):
            yield Method(
                f"pd, period {period}{name}{optimizer}",
                exchange,
                memory.parameters(held, neighbours(str(more["topology"]), workers), from_scratch),
                key,
                {"algorithm": "pd", "period": period, **more, **options},
                period,
                mixes,
                _warmup(job),
            )


def averaging(job: Job, mixes: Mixes, codec: float = 0.0, period: int = 1) -> Exchange:
    """Return an exact average of parameters, or of gradients in a warm-up. If hosts run DDP, each rank sends all."""
    group = _of(job, mixes)[0]
    everyone = Group(job.hosts, group)
    sent = everyone.ring_share * job.nbytes * (job.gpus_per_host if mixes == "hosts" else 1)
    bucket = memory.ROUND * (job.gpus_per_host if mixes == "shards" else 1)
    return Exchange(sent, 1, codec, "waits", period, all_reduce=True, group=everyone, bucket=bucket)


def hidden_parameters(job: Job, mixes: Mixes) -> Iterator[Method]:
    """Yield overlapped `pd`, which sends one fragment of the parameters at every step while the next step computes."""
    group, workers, held = _of(job, mixes)
    for parts in PERIODS:
        yield Method(
            f"pd, period {parts}, overlapped",
            Exchange(leaving("ring", workers, group) * job.nbytes, 1, DENSE_CODEC * held / job.nbytes, "hides", parts),
            memory.hidden(held, neighbours("ring", workers), parts),
            "hidden",
            {"algorithm": "pd", "period": parts, "parts": parts, "overlap_steps": 1, "topology": "ring"}
            | _warmup_option(job),
            parts,
            mixes,
            _warmup(job),
        )


def _of(job: Job, mixes: Mixes) -> tuple[int, int, float]:
    """Return the workers per host, the total number of workers, and the bytes of the parameters that a GPU holds."""
    if mixes == "ranks":
        return job.gpus_per_host, job.workers, job.nbytes
    return 1, job.hosts, job.nbytes / (job.gpus_per_host if mixes == "shards" else 1)


def _warmup(job: Job) -> float:
    """Return the fraction of steps that local steps with Adam need as a warm-up."""
    if job.optimizer != "adamw":
        return 0.0
    return WARMUP_PRETRAINED if job.pretrained else WARMUP


def _warmup_option(job: Job) -> dict[str, int]:
    return {"warmup_steps": round(_warmup(job) * job.steps)} if _warmup(job) else {}
