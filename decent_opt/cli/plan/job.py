"""Build the job and the cluster that the options of `decent-opt plan` describe."""

from __future__ import annotations

import math
import shlex
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from decent_opt.cli import quantities as ask
from decent_opt.cli.plan.job_file import recipe_flags, with_job_file
from decent_opt.cli.plan.model_shape import has_peft, read_shape
from decent_opt.cli.plan.options import Optimizer, Options, normalized, read_choice, read_gpu
from decent_opt.cli.quantities import Quantity
from decent_opt.config.sources import short_repr
from decent_opt.errors import ConfigError
from decent_opt.planner.hardware import CPU_COPIES, GPU_COPIES, LINK_SHARE, Link, Processor
from decent_opt.planner.job import Job
from decent_opt.planner.step_time import dequantize_seconds
from decent_opt.planner.workload import UTILIZATION, Gpu, ModelShape

# Bytes per second of an all-reduce inside a host. Eight A100 with NVLink 3: github.com/stas00/ml-engineering, network.
# 16 lanes of PCIe 3.0 carry 126 Gbit/s each way.
INSIDE = {"nvlink": 235e9, "pcie": LINK_SHARE * 126e9 / 8}

# Clusters of this speed most often have InfiniBand, RoCE or EFA. Half a millisecond is a network of a building.
RDMA_FROM = 100e9
LATENCIES = {"rdma": 1e-5, "tcp": 5e-4}
DEFAULT_STEPS = "10000"


@dataclass(frozen=True)
class Scenario:
    """A job on a cluster, with the assumptions that complete its description.

    Attributes:
        script: What torchrun starts.
        source: A sentence on what was read from a job file.
        edits: A phrase on what the user must still change in that file.
    """

    job: Job
    link: Link
    processor: Processor
    assumptions: tuple[str, ...] = ()
    shape: ModelShape | None = None
    script: str = "train.py"
    source: str = ""
    edits: str = ""


def read_scenario(options: Options) -> Scenario:
    """Return the scenario that the options describe, or raise `ConfigError` for the first invalid one."""
    if options.job is not None:
        return _read_with_job_file(options, options.job)
    on_gpu = read_choice("device", _given(options.device, "gpu")) == "gpu"
    card = _card(options.gpu, on_gpu)
    ranks, per_host, bits = _cluster(options)
    shape = _shape(options.model, options.parameters, options.active_parameters, options.has_adapters)
    job = _job(options, shape, card, ranks, per_host, on_gpu)
    inside = options.inside or (card.interconnect if card else "nvlink")
    link = _link(bits, options.latency, inside, _has_rdma(options.network, bits) and on_gpu, on_gpu)
    processor = _processor(card, options.memory, on_gpu)
    if options.host_memory is not None:
        processor = replace(processor, host_memory=ask.HOST_MEMORY.read(options.host_memory))
    if options.step is None:
        job = replace(job, step=job.step + dequantize_seconds(job, processor))
    return Scenario(job, link, processor, tuple(_assumptions(options, job)), shape)


def _read_with_job_file(given: Options, path: Path) -> Scenario:
    options, flags, edits = with_job_file(given, path, ranks=_cluster(given)[0])
    source = f"{path} was read as `{flags}`."
    try:
        scenario = read_scenario(replace(options, job=None))
    except ConfigError as error:  # It may name a flag that the user has not typed.
        raise ConfigError(f"{str(error).rstrip('.')}. {source}") from None
    source += " That assumes sequences of max_length" + f", and --steps {DEFAULT_STEPS}" * (options.steps is None)
    script = f"{scenario.job.trl}.py --config {shlex.quote(str(path))}{recipe_flags(given, scenario.job)}"
    return replace(scenario, script=script, source=f"{source}.", edits=edits)


def _given(value: str | None, default: str) -> str:
    return default if value is None else value


def _job(options: Options, shape: ModelShape, card: Gpu | None, ranks: int, per_host: int, on_gpu: bool) -> Job:
    tokens_per_gpu = None if options.tokens is None else ask.TOKENS.read(options.tokens) / ranks
    micro_limit = ask.MICRO_BATCH.read(_given(options.micro_batch, "2048"))
    accumulation, micro_tokens = _micro_batches(tokens_per_gpu or micro_limit, micro_limit)
    sharding = None if options.engine is None else read_choice("engine", options.engine)
    has_bf16 = card is not None or sharding == "megatron"
    dtypes = _precision(options.precision, has_bf16, frozen=options.has_adapters)
    lora_rank = 0 if options.lora is None else int(ask.LORA.read(options.lora))
    if options.qlora is not None:
        _check_qlora(options, shape)
        lora_rank = int(ask.QLORA.read(options.qlora))
    trl = None if options.trl is None else read_choice("trl", options.trl)
    job = Job(
        workers=ranks,
        parameters=shape.parameters,
        step=_step(options, shape, card, tokens_per_gpu, dtypes, trl),
        gpus_per_host=per_host,
        steps=int(ask.STEPS.read(_given(options.steps, DEFAULT_STEPS))),
        pretrained=options.pretrained or options.has_adapters,
        trainer=options.trainer or options.trl is not None,
        trl=trl,
        precision=dtypes,
        adapters=float(lora_rank * shape.lora_per_rank),
        accumulation=accumulation,
        engine=sharding,
        offload=options.offload,
        learning_rate=None if options.learning_rate is None else ask.LEARNING_RATE.read(options.learning_rate),
        weight_rms=ask.WEIGHT_RMS.read(options.weight_rms),
        embeddings=shape.embeddings,
        lora_rank=lora_rank,
        width=shape.width,
        gradient_checkpointing=not options.no_recompute,
        active_parameters=shape.active if shape.active < shape.parameters else 0.0,
        micro_batch_tokens=micro_tokens,
        quantized=0.0 if options.qlora is None else shape.in_linear_layers,
    )
    job = Optimizer(read_choice("optimizer", _given(options.optimizer, "adamw"))).applied_to(job)
    _check_combination(job, on_gpu)
    if options.activations is not None:
        job = replace(job, activations=ask.ACTIVATIONS.read(options.activations))
    elif options.model is not None or card is not None:
        job = replace(job, activations=shape.activation_bytes(micro_tokens, job.gradient_checkpointing))
    return job


def _micro_batches(tokens_per_gpu: float, limit: float) -> tuple[int, float]:
    """Return the number of micro-batches per step, and the tokens in each."""
    ratio = tokens_per_gpu / limit
    # People write 8K for 8192 and 1M for 2**20, and that difference of up to 5% must not add a micro-batch.
    count = round(ratio) if math.isclose(ratio, round(ratio), rel_tol=0.05) else math.ceil(ratio)
    return count, tokens_per_gpu / count


def _assumptions(options: Options, job: Job) -> Iterator[str]:
    if options.step is None:
        yield f"Compute runs at {UTILIZATION:.0%} of the GPU's peak FLOP/s."
    if options.has_adapters and not (options.model is not None and has_peft()):
        yield "The adapters' size is estimated; --model counts it if PEFT is installed."
    if options.activations is None and job.activations:
        checkpointing = "gradient checkpointing" if job.gradient_checkpointing else "no gradient checkpointing"
        yield f"Activations assume {checkpointing} and {job.micro_batch_tokens:.0f} tokens per pass."


def _check_qlora(options: Options, shape: ModelShape) -> None:
    if options.lora is not None:
        raise ConfigError("only one of --lora and --qlora may be given, got both.")
    if options.engine is not None or options.offload:
        raise ConfigError(f"--qlora is planned only with DDP, got --{'offload' if options.offload else 'engine'}.")
    if shape.active < shape.parameters:
        raise ConfigError("--qlora is planned only for dense models, got a mixture of experts.")


def _check_combination(job: Job, on_gpu: bool) -> None:
    if job.optimizer == "muon" and job.engine not in (None, "fsdp2"):
        raise ConfigError(f"--engine must be fsdp2 or left out with --optimizer muon, got {job.engine}.")
    if job.uses_megatron:
        unplanned = {
            "--trl": job.trl is not None,
            "--trainer": job.trainer,
            "--offload": job.offload,
            "--optimizer adamw8bit": job.eight_bit,
        }
        for flag, is_given in unplanned.items():
            if is_given:
                raise ConfigError(f"--engine must be fsdp2, zero3, zero2 or left out with {flag}, got megatron.")
    if job.offload and not on_gpu:
        raise ConfigError("--device must be gpu with --offload, got cpu.")
    if job.offload and job.eight_bit:
        raise ConfigError("--optimizer must be adamw, sgd or muon with --offload, got adamw8bit.")


def _has_rdma(network: str | None, bits: float) -> bool:
    if network is None:
        return bits >= RDMA_FROM
    return read_choice("network", network) == "rdma"


def _precision(name: str | None, has_bf16: bool, frozen: bool) -> str:
    """Return the precision of this name, or else the usual one. Frozen weights need no float32 copy."""
    if name is not None:
        return read_choice("precision", name)
    if not has_bf16:
        return "fp32"
    return "bf16" if frozen else "bf16-mixed"


def _card(name: str | None, on_gpu: bool) -> Gpu | None:
    if name is None:
        return None
    if not on_gpu:
        raise ConfigError("--device must be gpu with --gpu, got cpu.")
    return read_gpu(name)


def _cluster(options: Options) -> tuple[int, int, float]:
    """Return the number of all ranks and of a host's, and the bits per second between hosts."""
    per_host = int(ask.GPUS.read(options.gpus_per_host))
    if (options.workers is None) == (options.hosts is None):
        given = "neither" if options.hosts is None else "both"
        raise ConfigError(f"one of --hosts and --workers must be given, got {given}")
    if options.hosts is None:
        ranks = int(ask.WORKERS.read(options.workers or ""))
    else:
        ranks = int(ask.HOSTS.read(options.hosts)) * per_host
    if ranks % per_host:
        raise ConfigError(f"--gpus-per-host must divide the {ranks} workers, got {per_host}")

    bandwidth = options.bandwidth
    if bandwidth is None and ranks > per_host:
        raise ConfigError("--bandwidth must be given with several hosts, such as --bandwidth 10gbit")
    if bandwidth is None or bandwidth.strip().lower() == "local":
        return ranks, ranks, math.inf
    if ranks == per_host:
        raise ConfigError(f"--bandwidth must be left out with one host, got {short_repr(bandwidth)}. Use --inside.")
    return ranks, per_host, ask.BANDWIDTH.read(bandwidth)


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
    adapters = shape.lora_per_rank if count == shape.parameters else 0.0  # Those of experts are unknown.
    return replace(ModelShape.typical(count), parameters=shape.parameters, lora_per_rank=adapters)


def _step(
    options: Options, shape: ModelShape, card: Gpu | None, tokens: float | None, precision: str, trl: str | None
) -> float:
    """Return the compute time of a step: the measured one, or an estimate for this many tokens per GPU."""
    if options.step is not None:
        return ask.STEP.read(options.step)
    if card is None or tokens is None:
        raise ConfigError("either --step or both --gpu and --tokens must be given")
    if precision == "fp32":
        raise ConfigError("--step must be given with --precision fp32, because --gpu assumes bf16 compute")
    return shape.step_seconds(card, tokens, frozen=options.has_adapters, dpo=trl == "dpo")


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
