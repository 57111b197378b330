"""`decent-opt plan`: what to take for such a cluster, model and link, and its configuration file."""

from __future__ import annotations

import json
import math
import shlex
from collections.abc import Callable
from enum import Enum
from pathlib import Path
from typing import Annotated

import typer

from decent_opt.cli import quantities as ask
from decent_opt.cli.plan_shown import as_data, show
from decent_opt.cli.quantities import Quantity
from decent_opt.config.sources import VARIABLE, short_repr
from decent_opt.errors import ConfigError
from decent_opt.theory.plan import Row
from decent_opt.theory.plan import plan as ranked
from decent_opt.theory.time import CPU_COPIES, GPU_COPIES, LINK_SHARE, Job, Link, Processor

ONE_MACHINE = 126e9  # bits per second each way between GPUs on 16 lanes of PCIe 3.0; NVLink has more

# Bytes per second of an all-reduce inside a host. Eight A100 with NVLink 3: github.com/stas00/ml-engineering, network.
INSIDE = {"nvlink": 235e9, "pcie": LINK_SHARE * ONE_MACHINE / 8}

# Clusters of this speed most often have InfiniBand, RoCE or EFA. Half a millisecond is a network of a building.
RDMA_FROM = 100e9
LATENCIES = {"rdma": 1e-5, "tcp": 5e-4}

# What `decentralize` needs besides options where hosts are the workers: docs/ddp.md, docs/fsdp.md.
BESIDE = {"ranks": [], "hosts": ["hosts=hosts"], "shards": ["mesh=mesh"]}


class Device(str, Enum):
    """What the model is trained on, and what encodes messages."""

    cpu = "cpu"
    gpu = "gpu"


class Network(str, Enum):
    """How all-reduces go from host to host."""

    tcp = "tcp"
    rdma = "rdma"


class Optimizer(str, Enum):
    """The base optimizer, as far as it matters."""

    adamw = "adamw"
    sgd = "sgd"


def plan(
    parameters: Annotated[str, typer.Option(help="Of the model: 2.5e8, 250M, 7B.", show_default=False)],
    step: Annotated[str, typer.Option(help="Time of a step of one host alone: 0.25, 250ms.", show_default=False)],
    bandwidth: Annotated[
        str, typer.Option(help='Of a host: 100mbit, 10gbit; "local": all are on one machine.', show_default=False)
    ],
    workers: Annotated[
        str | None, typer.Option("--workers", "-n", help="How many GPUs, or processes, train together.")
    ] = None,
    hosts: Annotated[str | None, typer.Option(help="In place of --workers: how many hosts.")] = None,
    gpus_per_host: Annotated[str, typer.Option(help="They share the host's network card.")] = "1",
    inside: Annotated[str, typer.Option(help="Between the GPUs of a host: nvlink, pcie, 200gbit.")] = "nvlink",
    network: Annotated[
        Network | None, typer.Option(help="Between hosts; rdma: InfiniBand, RoCE, EFA, the default from 100gbit on.")
    ] = None,
    latency: Annotated[str | None, typer.Option(help="One way; default 0.5ms, with rdma 10us.")] = None,
    device: Annotated[Device, typer.Option(help="What encodes messages: the device that trains.")] = Device.gpu,
    memory: Annotated[str, typer.Option(help="Of a GPU.")] = "80gb",
    activations: Annotated[str, typer.Option(help="What a GPU holds of them: 20gb.")] = "0",
    optimizer: Annotated[Optimizer, typer.Option(help="AdamW and its like, or SGD with momentum.")] = Optimizer.adamw,
    steps: Annotated[str, typer.Option(help="Of the whole run.")] = "10000",
    pretrained: Annotated[bool, typer.Option("--pretrained", help="The model is fine-tuned.")] = False,
    trainer: Annotated[
        bool,
        typer.Option("--trainer", help="Only what the Trainer, Accelerate and decent_opt.run do."),
    ] = False,
    row: Annotated[str, typer.Option(help="The row that --write takes.")] = "1",
    write: Annotated[
        Path | None, typer.Option(help="Write a row's configuration into this new .yaml or .json file.")
    ] = None,
    picture: Annotated[
        Path | None, typer.Option(help="Draw time against bandwidth into this .svg, .png or .pdf file.")
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON, for tools.")] = False,
) -> None:
    """Rank what you could take, from plain DDP to signs at every step, by the time to DDP's loss.

    Example: decent-opt plan --hosts 8 --gpus-per-host 8 --parameters 7B --step 8 --bandwidth 10gbit --write run.yaml
    """
    try:
        gpus = int(ask.GPUS.read(gpus_per_host))
        job = Job(
            _ranks(workers, hosts, gpus),
            ask.PARAMETERS.read(parameters),
            ask.STEP.read(step),
            gpus,
            optimizer.value,
            int(ask.STEPS.read(steps)),
            pretrained,
            ask.ACTIVATIONS.read(activations),
            trainer,
        )
        on_gpu = device is Device.gpu
        bits = ONE_MACHINE if bandwidth.strip().lower() == "local" else ask.BANDWIDTH.read(bandwidth)
        rdma = on_gpu and (bits >= RDMA_FROM if network is None else network is Network.rdma)
        link_of = _links(latency, inside, rdma, on_gpu)
        room = ask.MEMORY.read(memory) if on_gpu else math.inf
        processor = Processor(GPU_COPIES if on_gpu else CPU_COPIES, memory=room)
        rows = ranked(job, link_of(bits), processor)
        count = len(rows)
        place = int(Quantity("row", f"a whole number from 1 to {count}", {"": 1}, 1, count, whole=True).read(row))
        written = [] if write is None else [write_row(rows[place - 1], write, trainer)]
        if picture is not None:
            from decent_opt.cli.plan_picture import draw  # imports matplotlib

            written.append(draw(job, link_of, processor, picture))
    except ConfigError as error:
        typer.echo(f"decent-opt: {error}", err=True)
        raise typer.Exit(2) from None
    if as_json:
        typer.echo(json.dumps(as_data(rows), indent=2))
    else:
        show(rows, job, processor.memory)
    for sentence in written:
        typer.echo(sentence, err=as_json)


def _ranks(workers: str | None, hosts: str | None, gpus: int) -> int:
    """How many ranks train, by what was given of the two."""
    if (workers is None) == (hosts is None):
        got = "neither" if workers is None else "both"
        raise ConfigError(f"workers: allowed is one of --workers and --hosts, got {got}")
    if hosts is not None:
        return int(ask.HOSTS.read(hosts)) * gpus
    ranks = int(ask.WORKERS.read(workers or ""))
    if ranks % gpus or ranks == gpus:
        raise ConfigError(
            f"gpus-per-host: allowed is a divisor of the {ranks} workers below them, got {short_repr(gpus)}"
        )
    return ranks


def _links(latency: str | None, inside: str, rdma: bool, on_gpu: bool) -> Callable[[float], Link]:
    """What connects hosts of so many bits per second. On GPUs NCCL sums gradients, on CPUs gloo."""
    seconds = LATENCIES["rdma" if rdma else "tcp"] if latency is None else ask.LATENCY.read(latency)
    known = INSIDE.get(inside.strip().lower())
    between_gpus = LINK_SHARE * ask.INSIDE.read(inside) / 8 if known is None else known
    return lambda bits: Link.nominal(bits, seconds, between_gpus, rdma, trees=on_gpu)


def write_row(row: Row, path: Path, trainer: bool = False) -> str:
    """Write the options of a row into a new file, and say so; where there are none, say that.

    Args:
        trainer: say how the Trainer and `decent_opt.run` take the file.

    Raises:
        ConfigError: the file exists, cannot be written, or has another ending.
    """
    options = row.method.options
    if path.suffix.lower() not in (".json", ".yaml", ".yml"):
        raise ConfigError(f"write: allowed are files that end in .json, .yaml or .yml, got {short_repr(str(path))}")
    if not options:
        return f"\n{row.method.name}: there is nothing to configure in decent-opt, so {path} was not written."
    lines = [f"{name}: {json.dumps(value)}\n" for name, value in options.items()]
    text = json.dumps(options, indent=2) + "\n" if path.suffix.lower() == ".json" else "".join(lines)
    try:
        with path.open("x", encoding="utf-8") as file:
            file.write(text)
    except (OSError, ValueError) as error:  # ValueError: a null in the path
        reason = getattr(error, "strerror", None) or error
        raise ConfigError(
            f"write: allowed is a new file in a folder that exists, got {short_repr(str(path))}: {reason}"
        ) from None
    if trainer and row.method.name.startswith("LocalAdamW"):
        optimizer = "LocalAdamW(model.parameters(), lr=...)"
        return _by_variable(path, f"DecentTrainer(..., optimizers=({optimizer}, None))")
    if trainer:
        return (
            f"\nwritten: {path}; use it with DecentTrainer by --decent_opt {path}, or with a script as it is by\n"
            f"-m decent_opt.run --config {path} train.py"
        )
    beside = [] if row.method.quantized else BESIDE[row.method.mixes]
    return _by_variable(path, f"decentralize({', '.join(['model', 'optimizer', *beside])})")


def _by_variable(path: Path, call: str) -> str:
    """How a script takes the file, so that the commands that compare methods work with the same script."""
    return (
        f"\nwritten: {path}; use it with {call} and\n\n"
        f"  {VARIABLE}={shlex.quote(str(path))} torchrun ... train.py\n\n"
        f'With config="{path}" in the script the file always counts, and the variable never does.'
    )
