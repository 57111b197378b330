"""`decent-opt plan`: read the description of a job and its cluster, and say whether decent-opt helps."""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from dataclasses import replace
from enum import Enum
from pathlib import Path
from typing import Annotated, Any

import typer

from decent_opt.cli import quantities as ask
from decent_opt.cli.plan_advice import unit_warning
from decent_opt.cli.plan_file import write_row
from decent_opt.cli.plan_model import has_peft, read_shape
from decent_opt.cli.plan_names import normalized, read_choice, read_gpu
from decent_opt.cli.plan_output import as_data, show, show_command, wrapped
from decent_opt.cli.quantities import Quantity
from decent_opt.config.sources import short_repr
from decent_opt.errors import ConfigError
from decent_opt.theory.plan import micro_batches
from decent_opt.theory.plan import plan as ranked
from decent_opt.theory.recommendation import default_row
from decent_opt.theory.time import CPU_COPIES, GPU_COPIES, LINK_SHARE, PCIE, SOCKETS, Job, Link, Processor
from decent_opt.theory.workload import GPU_MODELS, UTILIZATION, Gpu, ModelShape

ONE_MACHINE = 126e9  # bits per second each way between GPUs on 16 lanes of PCIe 3.0; NVLink has more

# Bytes per second of an all-reduce inside a host. Eight A100 with NVLink 3: github.com/stas00/ml-engineering, network.
INSIDE = {"nvlink": 235e9, "pcie": LINK_SHARE * ONE_MACHINE / 8}

# Clusters of this speed most often have InfiniBand, RoCE or EFA. Half a millisecond is a network of a building.
RDMA_FROM = 100e9
LATENCIES = {"rdma": 1e-5, "tcp": 5e-4}

MODEL = "Model and training"
CLUSTER = "Cluster"
OUTPUT = "Output"


class Device(str, Enum):
    """The device that trains the model and encodes messages."""

    cpu = "cpu"
    gpu = "gpu"


class Engine(str, Enum):
    """How the script shards the model."""

    fsdp2 = "fsdp2"
    zero3 = "zero3"
    zero2 = "zero2"
    megatron = "megatron"


class Network(str, Enum):
    """The transport of all-reduces between hosts."""

    tcp = "tcp"
    rdma = "rdma"


class Optimizer(str, Enum):
    """The base optimizer: AdamW or one like it, with full or 8-bit moments, SGD with momentum, or Muon."""

    adamw = "adamw"
    adamw8bit = "adamw8bit"
    sgd = "sgd"
    muon = "muon"

    def applied_to(self, job: Job) -> Job:
        """Return the job with this optimizer."""
        return replace(job, optimizer=self.value.removesuffix("8bit"), eight_bit=self is Optimizer.adamw8bit)


class Precision(str, Enum):
    """The dtypes of weights and compute."""

    fp32 = "fp32"
    mixed = "bf16-mixed"
    bf16 = "bf16"


def _option(panel: str, metavar: str | None, text: str, *names: str) -> Any:
    """Return an option that `--help` lists under the heading `panel`."""
    return typer.Option(*names, help=text, metavar=metavar, rich_help_panel=panel)


def plan(
    model: Annotated[
        str | None, _option(MODEL, "NAME", "A Hugging Face model name or folder. Only its config.json is read.")
    ] = None,
    parameters: Annotated[str | None, _option(MODEL, "N", "The model's size, instead of --model: 250M, 7B.")] = None,
    tokens: Annotated[str | None, _option(MODEL, "N", "Tokens per optimizer step over all GPUs: 64K, 1M.")] = None,
    step: Annotated[
        str | None,
        _option(MODEL, "TIME", "Measured time of an optimizer step on one host, instead of --gpu with --tokens: 0.25."),
    ] = None,
    micro_batch: Annotated[
        str, _option(MODEL, "N", "Tokens, not sequences, per GPU and forward pass. Larger steps accumulate gradients.")
    ] = "2048",
    precision: Annotated[
        str | None,
        _option(
            MODEL, "NAME", "fp32, bf16-mixed (float32 weights; default with --gpu) or bf16 (default with --gpu --lora)."
        ),
    ] = None,
    optimizer: Annotated[
        str, _option(MODEL, "NAME", "adamw, adamw8bit, sgd with momentum, or torch's muon.")
    ] = "adamw",
    lora: Annotated[str | None, _option(MODEL, "RANK", "Train LoRA adapters on all linear layers.")] = None,
    activations: Annotated[
        str | None, _option(MODEL, "SIZE", "Activations per GPU: 20gb. Estimated with --model or --gpu, otherwise 0.")
    ] = None,
    steps: Annotated[str, _option(MODEL, "N", "Optimizer steps in the whole run.")] = "10000",
    pretrained: Annotated[
        bool, _option(MODEL, None, "The run fine-tunes a model. Implied by --lora.", "--pretrained")
    ] = False,
    trainer: Annotated[bool, _option(MODEL, None, "The script uses the Trainer or Accelerate.", "--trainer")] = False,
    hosts: Annotated[str | None, _option(CLUSTER, "N", "The number of hosts.")] = None,
    gpus_per_host: Annotated[str, _option(CLUSTER, "N", "The GPUs in each host.")] = "1",
    workers: Annotated[
        str | None, _option(CLUSTER, "N", "The total number of GPUs, instead of --hosts.", "--workers", "-n")
    ] = None,
    gpu: Annotated[str | None, _option(CLUSTER, "NAME", f"One of {', '.join(GPU_MODELS)}.")] = None,
    memory: Annotated[str | None, _option(CLUSTER, "SIZE", "Memory per GPU. Default: that of --gpu, or 80gb.")] = None,
    bandwidth: Annotated[
        str | None, _option(CLUSTER, "RATE", "Network bandwidth per host: 100mbit, 10G, 10Gb/s, or local.")
    ] = None,
    inside: Annotated[
        str | None,
        _option(CLUSTER, "LINK", "The link inside a host: nvlink, pcie, 200gbit. Default: that of --gpu, or nvlink."),
    ] = None,
    network: Annotated[
        str | None, _option(CLUSTER, "NAME", "tcp, or rdma (InfiniBand, RoCE, EFA), the default from 100gbit.")
    ] = None,
    latency: Annotated[
        str | None, _option(CLUSTER, "TIME", "One-way latency. Default: 0.5ms, or 10us with rdma.")
    ] = None,
    device: Annotated[str, _option(CLUSTER, "NAME", "The device that trains: gpu or cpu.")] = "gpu",
    show_all: Annotated[
        bool, _option(OUTPUT, None, "Show all methods and the evidence on their loss.", "--all")
    ] = False,
    write: Annotated[
        Path | None, _option(OUTPUT, "FILE", "Write a method's configuration to a new .yaml or .json file.")
    ] = None,
    row: Annotated[
        str | None, _option(OUTPUT, "N", "Print this row's command, or write it with --write. Default: 1.")
    ] = None,
    picture: Annotated[
        Path | None, _option(OUTPUT, "FILE", "Plot step time against bandwidth to a .svg, .png or .pdf file.")
    ] = None,
    as_json: Annotated[bool, _option(OUTPUT, None, "Print all rows as JSON.", "--json")] = False,
    engine: Annotated[
        str | None,
        _option(
            MODEL,
            "NAME",
            "fsdp2, zero3, zero2, or megatron (its distributed optimizer). Default: DDP, FSDP2 or ZeRO-3, as memory "
            "allows.",
        ),
    ] = None,
    offload: Annotated[
        bool, _option(MODEL, None, "Offload the optimizer to the CPU, and with FSDP2 the weights.", "--offload")
    ] = False,
    shard_group_size: Annotated[
        str | None, _option(MODEL, "N", "The GPUs that hold a replica in the rows with host shards. Default: host.")
    ] = None,
    learning_rate: Annotated[
        str | None, _option(MODEL, "RATE", "The mean rate, on AdamW's scale. Default: 3e-4; 2e-5 for full fine-tuning.")
    ] = None,
    weight_rms: Annotated[str, _option(MODEL, "X", "The root mean square of the weights.")] = "0.02",
    host_memory: Annotated[
        str | None, _option(CLUSTER, "SIZE", "Free memory per host, for the cache and offloading. Default: enough.")
    ] = None,
    no_recompute: Annotated[
        bool, _option(MODEL, None, "The script does not use gradient checkpointing.", "--no-recompute")
    ] = False,
    active_parameters: Annotated[
        str | None, _option(MODEL, "N", "The parameters that a token passes through in a mixture of experts: 3B.")
    ] = None,
) -> None:
    """Estimate whether decent-opt speeds up your job, and by how much.

    \b
    decent-opt plan --parameters 8B --gpu h100 --tokens 1M \\
        --hosts 2 --gpus-per-host 8 --bandwidth 10gbit
    decent-opt plan --model ./my-model --lora 16 --step 2.5 \\
        --hosts 2 --memory 24gb --bandwidth 1gbit
    """  # noqa: D301 (\b keeps the examples' line breaks)
    try:
        on_gpu = read_choice("device", device, Device) is Device.gpu
        card = _card(gpu, on_gpu)
        ranks, per_host = _ranks(workers, hosts, gpus_per_host)
        bits = _bandwidth(bandwidth, one_host=ranks == per_host, per_host=per_host)
        tokens_per_gpu = None if tokens is None else ask.TOKENS.read(tokens) / ranks
        micro_limit = ask.MICRO_BATCH.read(micro_batch)
        accumulation, micro_tokens = micro_batches(tokens_per_gpu or micro_limit, micro_limit)
        sharding = None if engine is None else read_choice("engine", engine, Engine)
        has_bf16 = card is not None or sharding is Engine.megatron
        dtypes = _precision(precision, has_bf16, frozen=lora is not None)
        shape = _shape(model, parameters, active_parameters, with_lora=lora is not None)
        lora_rank = 0 if lora is None else int(ask.LORA.read(lora))
        job = Job(
            workers=ranks,
            parameters=shape.parameters,
            step=_step(step, shape, card, tokens_per_gpu, dtypes, frozen=lora is not None),
            gpus_per_host=1 if bits is None else per_host,
            steps=int(ask.STEPS.read(steps)),
            pretrained=pretrained or lora is not None,
            trainer=trainer,
            precision=dtypes.value,
            adapters=float(lora_rank * shape.lora_per_rank),
            accumulation=accumulation,
            single_host=bits is None,
            engine=None if sharding is None else sharding.value,
            offload=offload,
            shard_group_size=_shard_group_size(shard_group_size, ranks, ranks if bits is None else per_host),
            learning_rate=None if learning_rate is None else ask.LEARNING_RATE.read(learning_rate),
            weight_rms=ask.WEIGHT_RMS.read(weight_rms),
            embeddings=shape.embeddings,
            lora_rank=lora_rank,
            width=shape.width,
            gradient_checkpointing=not no_recompute,
            active_parameters=shape.active if shape.active < shape.parameters else 0.0,
            micro_batch_tokens=0.0 if tokens is None else micro_tokens,
        )
        job = read_choice("optimizer", optimizer, Optimizer).applied_to(job)
        _check_combination(job, on_gpu)
        assumptions = [] if step is not None else [f"Compute time assumes {UTILIZATION:.0%} of the GPU's peak FLOP/s."]
        if lora is not None and not (model is not None and has_peft()):
            assumptions.append("The adapters' size is estimated; --model counts it if PEFT is installed.")
        if activations is not None:
            job = replace(job, activations=ask.ACTIVATIONS.read(activations))
        elif model is not None or card is not None:
            estimated = shape.activation_bytes(micro_tokens, job.gradient_checkpointing)
            job = replace(job, activations=estimated, micro_batch_limit=0.0 if tokens is None else micro_limit)
            checkpointing = "no gradient checkpointing" if no_recompute else "gradient checkpointing"
            assumptions.append(f"Activations assume {checkpointing} and {micro_tokens:.0f} tokens per pass.")

        if inside is None:  # `--bandwidth local` alone means PCIe
            inside = card.interconnect if card else "pcie" if bits is None and per_host == 1 else "nvlink"
        rdma = _has_rdma(network, bits) and on_gpu
        link_of = _links(latency, inside, rdma, on_gpu)
        link = _bus(link_of(ONE_MACHINE), ranks, on_gpu) if bits is None else link_of(bits)
        processor = _processor(card, memory, on_gpu)
        if host_memory is not None:
            processor = replace(processor, host_memory=ask.HOST_MEMORY.read(host_memory))
        job = _with_engine(job, link, processor)
        rows = ranked(job, link, processor)

        count = len(rows)
        places = Quantity("row", f"an integer from 1 to {count}", {"": 1}, 1, count, whole=True)
        place = 1 if row is None else int(places.read(row))
        written = []
        if picture is not None:
            from decent_opt.cli.plan_plot import draw  # imports matplotlib

            written.append(draw(replace(job, single_host=False), link_of, processor, picture))
        if write is not None:  # last, because a file that is left behind would make the corrected command fail
            written.append(write_row(rows[place - 1], write, trainer or job.uses_zero))
    except ConfigError as error:
        typer.echo(wrapped(f"decent-opt: {error}"), err=True)
        raise typer.Exit(2) from None
    if warning := unit_warning(micro_tokens):
        typer.echo(wrapped(warning), err=True)
    if as_json:
        typer.echo(json.dumps(as_data(rows, job), indent=2))
    else:
        hint = [] if show_all else [f"--all shows all {count} rows, and --row N the command of one."]
        show(rows, job, processor.memory, show_all, [*assumptions, *hint], processor.host_memory)
        if row is not None and write is None:
            show_command(rows[place - 1], rows, job)
    for sentence in written:
        typer.echo(sentence, err=as_json)


def _check_combination(job: Job, on_gpu: bool) -> None:
    if job.optimizer == "muon" and job.engine not in (None, "fsdp2"):
        raise ConfigError(f"--engine must be fsdp2 or left out with --optimizer muon, got {job.engine}.")
    if job.uses_megatron:
        unplanned = {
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
    pcie = Processor.pcie if card is None else PCIE[card.pcie]
    return Processor(copies, memory=default if memory is None else ask.MEMORY.read(memory), pcie=pcie)


def _links(latency: str | None, inside: str, rdma: bool, on_gpu: bool) -> Callable[[float], Link]:
    """Return a function from a bandwidth to the link between hosts. GPUs use NCCL, and CPUs use gloo."""
    seconds = LATENCIES["rdma" if rdma else "tcp"] if latency is None else ask.LATENCY.read(latency)
    known = INSIDE.get(normalized("inside", inside))
    between_gpus = LINK_SHARE * ask.INSIDE.read(inside) / 8 if known is None else known
    return lambda bits: Link.nominal(bits, seconds, between_gpus, rdma, trees=on_gpu)


def _bus(link: Link, ranks: int, on_gpu: bool) -> Link:
    """Return the link between the ranks of a single host. NCCL uses its bus, and gloo shares its sockets."""
    if not on_gpu:
        return link
    return Link(min(link.inside, SOCKETS / ranks), link.latency, link.inside, link.inside)
