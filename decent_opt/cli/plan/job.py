"""Build the job and the cluster that the options of `decent-opt plan` describe."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from decent_opt.cli import quantities as ask
from decent_opt.cli.plan.model_shape import has_peft, read_shape
from decent_opt.cli.plan.options import (
    Device,
    Engine,
    Network,
    Optimizer,
    Options,
    Precision,
    Trl,
    normalized,
    read_choice,
    read_gpu,
)
from decent_opt.cli.quantities import Quantity
from decent_opt.config.sources import short_repr
from decent_opt.errors import ConfigError
from decent_opt.theory.plan import micro_batches
from decent_opt.theory.plan import plan as ranked
from decent_opt.theory.recommendation import default_row
from decent_opt.theory.time import CPU_COPIES, GPU_COPIES, LINK_SHARE, Job, Link, Processor
from decent_opt.theory.workload import UTILIZATION, Gpu, ModelShape

ONE_MACHINE = 126e9  # bits per second each way between GPUs on 16 lanes of PCIe 3.0; NVLink has more

# Bytes per second of an all-reduce inside a host. Eight A100 with NVLink 3: github.com/stas00/ml-engineering, network.
INSIDE = {"nvlink": 235e9, "pcie": LINK_SHARE * ONE_MACHINE / 8}

# Clusters of this speed most often have InfiniBand, RoCE or EFA. Half a millisecond is a network of a building.
RDMA_FROM = 100e9
LATENCIES = {"rdma": 1e-5, "tcp": 5e-4}


@dataclass(frozen=True)
class Scenario:
    """A job on a cluster, with the assumptions that complete its description."""

    job: Job
    link: Link
    processor: Processor
    micro_tokens: float
    assumptions: list[str]


def read_scenario(options: Options) -> Scenario:
    """Return the scenario that the options describe, or raise `ConfigError` for the first invalid one."""
    on_gpu = read_choice("device", options.device, Device) is Device.gpu
    card = _card(options.gpu, on_gpu)
    ranks, per_host = _ranks(options.workers, options.hosts, options.gpus_per_host)
    bits = _bandwidth(options.bandwidth, one_host=ranks == per_host, per_host=per_host)
    job, micro_tokens = _job(options, card, ranks, per_host, on_gpu, single_host=bits is None)

    inside = options.inside
    if inside is None:  # `--bandwidth local` alone means PCIe
        inside = card.interconnect if card else "pcie" if bits is None and per_host == 1 else "nvlink"
    rdma = _has_rdma(options.network, bits) and on_gpu
    link = _link(bits or ONE_MACHINE, options.latency, inside, rdma, on_gpu)
    if bits is None and on_gpu:
        link = link.bus(ranks)
    processor = _processor(card, options.memory, on_gpu)
    if options.host_memory is not None:
        processor = replace(processor, host_memory=ask.HOST_MEMORY.read(options.host_memory))
    job = _with_engine(job, link, processor)
    return Scenario(job, link, processor, micro_tokens, _assumptions(options, micro_tokens))


def _job(
    options: Options, card: Gpu | None, ranks: int, per_host: int, on_gpu: bool, single_host: bool
) -> tuple[Job, float]:
    """Return the job, and its tokens per GPU and forward pass."""
    tokens_per_gpu = None if options.tokens is None else ask.TOKENS.read(options.tokens) / ranks
    micro_limit = ask.MICRO_BATCH.read(options.micro_batch)
    accumulation, micro_tokens = micro_batches(tokens_per_gpu or micro_limit, micro_limit)
    sharding = None if options.engine is None else read_choice("engine", options.engine, Engine)
    has_bf16 = card is not None or sharding is Engine.megatron
    dtypes = _precision(options.precision, has_bf16, frozen=options.lora is not None)
    shape = _shape(options.model, options.parameters, options.active_parameters, with_lora=options.lora is not None)
    lora_rank = 0 if options.lora is None else int(ask.LORA.read(options.lora))
    job = Job(
        workers=ranks,
        parameters=shape.parameters,
        step=_step(options.step, shape, card, tokens_per_gpu, dtypes, frozen=options.lora is not None),
        gpus_per_host=1 if single_host else per_host,
        steps=int(ask.STEPS.read(options.steps)),
        pretrained=options.pretrained or options.lora is not None,
        trainer=options.trainer or options.trl is not None,
        trl=None if options.trl is None else read_choice("trl", options.trl, Trl).value,
        precision=dtypes.value,
        adapters=float(lora_rank * shape.lora_per_rank),
        accumulation=accumulation,
        single_host=single_host,
        engine=None if sharding is None else sharding.value,
        offload=options.offload,
        shard_group_size=_shard_group_size(options.shard_group_size, ranks, ranks if single_host else per_host),
        learning_rate=None if options.learning_rate is None else ask.LEARNING_RATE.read(options.learning_rate),
        weight_rms=ask.WEIGHT_RMS.read(options.weight_rms),
        embeddings=shape.embeddings,
        lora_rank=lora_rank,
        width=shape.width,
        gradient_checkpointing=not options.no_recompute,
        active_parameters=shape.active if shape.active < shape.parameters else 0.0,
        micro_batch_tokens=0.0 if options.tokens is None else micro_tokens,
    )
    job = read_choice("optimizer", options.optimizer, Optimizer).applied_to(job)
    _check_combination(job, on_gpu)
    if options.activations is not None:
        job = replace(job, activations=ask.ACTIVATIONS.read(options.activations))
    elif options.model is not None or card is not None:
        estimated = shape.activation_bytes(micro_tokens, job.gradient_checkpointing)
        job = replace(job, activations=estimated, micro_batch_limit=0.0 if options.tokens is None else micro_limit)
    return job, micro_tokens


def _assumptions(options: Options, micro_tokens: float) -> list[str]:
    assumptions = (
        [] if options.step is not None else [f"Compute time assumes {UTILIZATION:.0%} of the GPU's peak FLOP/s."]
    )
    if options.lora is not None and not (options.model is not None and has_peft()):
        assumptions.append("The adapters' size is estimated; --model counts it if PEFT is installed.")
    if options.activations is None and (options.model is not None or options.gpu is not None):
        checkpointing = "no gradient checkpointing" if options.no_recompute else "gradient checkpointing"
        assumptions.append(f"Activations assume {checkpointing} and {micro_tokens:.0f} tokens per pass.")
    return assumptions


def _check_combination(job: Job, on_gpu: bool) -> None:
    if job.optimizer == "muon" and job.engine not in (None, "fsdp2"):
        raise ConfigError(f"--engine must be fsdp2 or left out with --optimizer muon, got {job.engine}.")
    if job.uses_megatron:
        unplanned = {
            "--trl": job.trl is not None,
            "--trainer": job.trainer,
            "--offload": job.offload,
            "--shard-group-size": job.shard_group_size is not None,
            "--optimizer adamw8bit": job.eight_bit,
        }
        for flag, is_given in unplanned.items():
            if is_given:
                raise ConfigError(f"--engine must be fsdp2, zero3, zero2 or left out with {flag}, got megatron.")
    if job.offload and not on_gpu:
        raise ConfigError("--device must be gpu with --offload, got cpu.")
    if job.offload and job.eight_bit:
        raise ConfigError("--optimizer must be adamw, sgd or muon with --offload, got adamw8bit.")


def _with_engine(job: Job, link: Link, processor: Processor) -> Job:
    """Return the job with ZeRO-3 if it names no engine, and the Trainer's unsharded FSDP2 gradients do not fit."""
    if not job.trainer or job.engine is not None or job.optimizer == "muon":
        return job

    def missing_bytes(candidate: Job) -> float:
        rows = ranked(candidate, link, processor)
        row = rows[0] if job.single_host else default_row(rows) or rows[0]
        return max(0.0, row.needs - processor.memory)

    zero3 = replace(job, engine="zero3")
    missing = missing_bytes(job)
    return zero3 if missing and missing_bytes(zero3) < missing else job


def _shard_group_size(text: str | None, ranks: int, per_host: int) -> int | None:
    if text is None:
        return None
    if ranks == per_host:
        raise ConfigError(f"--shard-group-size must be left out with one host, got {short_repr(text)}.")
    size = per_host if text.strip().lower() == "host" else int(ask.SHARD_GROUP.read(text))
    if size % per_host or ranks % size or size == ranks:
        raise ConfigError(
            f"--shard-group-size must be a multiple of {per_host} and a proper divisor of {ranks}, got {size}."
        )
    return size


def _has_rdma(network: str | None, bits: float | None) -> bool:
    if network is None:
        return (bits or math.inf) >= RDMA_FROM
    return read_choice("network", network, Network) is Network.rdma


def _precision(name: str | None, has_bf16: bool, frozen: bool) -> Precision:
    """Return the precision of this name, or else the usual one. Frozen weights need no float32 copy."""
    if name is not None:
        return read_choice("precision", name, Precision)
    if not has_bf16:
        return Precision.fp32
    return Precision.bf16 if frozen else Precision.mixed


def _card(name: str | None, on_gpu: bool) -> Gpu | None:
    if name is None:
        return None
    if not on_gpu:
        raise ConfigError("--device must be gpu with --gpu, got cpu.")
    return read_gpu(name)


def _ranks(workers: str | None, hosts: str | None, gpus_per_host: str) -> tuple[int, int]:
    """Return the total number of ranks, and the number per host."""
    per_host = int(ask.GPUS.read(gpus_per_host))
    if (workers is None) == (hosts is None):
        raise ConfigError(f"one of --hosts and --workers must be given, got {'neither' if hosts is None else 'both'}")
    ranks = int(ask.WORKERS.read(workers or "")) if hosts is None else int(ask.HOSTS.read(hosts)) * per_host
    if ranks == 1:
        raise ConfigError("--gpus-per-host must be at least 2 with one host, got 1")
    if ranks % per_host:
        raise ConfigError(f"--gpus-per-host must divide the {ranks} workers, got {per_host}")
    return ranks, per_host


def _bandwidth(text: str | None, one_host: bool, per_host: int) -> float | None:
    """Return the bits per second between hosts, or None if all GPUs are in one host."""
    local = text is not None and text.strip().lower() == "local"
    if one_host:
        if text is not None and not local:
            raise ConfigError(f"--bandwidth must be left out with one host, got {short_repr(text)}. Use --inside.")
        return None
    if text is None:
        raise ConfigError("--bandwidth must be given with several hosts, such as --bandwidth 10gbit")
    if local:
        return None if per_host == 1 else ONE_MACHINE
    return ask.BANDWIDTH.read(text)


def _shape(model: str | None, parameters: str | None, active: str | None, with_lora: bool) -> ModelShape:
    if (model is None) == (parameters is None):
        raise ConfigError(
            f"one of --model and --parameters must be given, got {'neither' if model is None else 'both'}"
        )
    shape = ModelShape.typical(ask.PARAMETERS.read(parameters or "")) if model is None else read_shape(model, with_lora)
    if active is None:
        return shape
    allowed = f"a number from 1 to the model's {shape.parameters:.0f} parameters"
    count = Quantity("active-parameters", allowed, ask.PARAMETERS.units, 1, shape.parameters).read(active)
    if model is not None:
        return replace(shape, active=count)
    if with_lora and count < shape.parameters:
        raise ConfigError("--model must be given with --lora on a mixture of experts, got --parameters.")
    return replace(ModelShape.typical(count), parameters=shape.parameters)


def _step(
    step: str | None, shape: ModelShape, card: Gpu | None, tokens: float | None, precision: Precision, frozen: bool
) -> float:
    """Return the compute time of a step: the measured one, or an estimate for this many tokens per GPU."""
    if step is not None:
        return ask.STEP.read(step)
    if card is None or tokens is None:
        raise ConfigError("either --step or both --gpu and --tokens must be given")
    if precision is Precision.fp32:
        raise ConfigError("--step must be given with --precision fp32, because --gpu assumes bf16 compute")
    return shape.step_seconds(card, tokens, frozen)


def _processor(card: Gpu | None, memory: str | None, on_gpu: bool) -> Processor:
    if not on_gpu:
        return Processor(CPU_COPIES)
    copies = GPU_COPIES if card is None else 1e9 * card.bandwidth_gb / 2  # a copy reads and writes
    default = 80e9 if card is None else 1e9 * card.memory_gb
    return Processor(copies, memory=default if memory is None else ask.MEMORY.read(memory))


def _link(bits: float, latency: str | None, inside: str, rdma: bool, on_gpu: bool) -> Link:
    """Return the link between hosts. GPUs use NCCL, and CPUs use gloo."""
    seconds = LATENCIES["rdma" if rdma else "tcp"] if latency is None else ask.LATENCY.read(latency)
    known = INSIDE.get(normalized("inside", inside))
    between_gpus = LINK_SHARE * ask.INSIDE.read(inside) / 8 if known is None else known
    return Link.nominal(bits, seconds, between_gpus, rdma, trees=on_gpu)
