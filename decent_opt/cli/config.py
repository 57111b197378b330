"""`decent-opt config`: validate a configuration, or print its JSON schema."""

from __future__ import annotations

import importlib
import json
import os
import sys
from typing import Annotated, Any

import typer

from decent_opt.cli.config_files import Job, PlainJob, read_job
from decent_opt.config import DecentConfig
from decent_opt.config.method import TITLES
from decent_opt.config.presets import CPD_PRESETS
from decent_opt.errors import ConfigError
from decent_opt.topology import make_topology
from decent_opt.topology.factory import check_names

# The options that define each method. Others are printed only if they are set.
_MAIN_OPTIONS = {
    "allreduce": {"bits"},
    "sparse": {"bits", "tau", "weight_share"},
    "blocks": {"tau"},
    "pd": {"period", "topology"},
    **{name: {"period", "topology", "compressor"} for name in (*CPD_PRESETS, "cpd-paper")},
}

app = typer.Typer(help="Validate a configuration, or print its JSON schema.", no_args_is_help=True)


@app.command()
def schema() -> None:
    """Print the JSON schema of a configuration file, for editors and other tools."""
    typer.echo(json.dumps(DecentConfig.json_schema(), indent=2))


@app.command()
def check(
    file: Annotated[
        str,
        typer.Argument(
            help="A file of options, a job file, Accelerate's or DeepSpeed's config, JSON text, or a method's name.",
            show_default=False,
        ),
    ],
    size: Annotated[
        int | None,
        typer.Option("--size", "-n", min=1, help="Check the topology for this many workers (hosts, with host_size)."),
    ] = None,
    modules: Annotated[
        list[str] | None,
        typer.Option("--import", metavar="MODULE", help="A module to import first, to register custom compressors."),
    ] = None,
) -> None:
    """Validate a configuration, and print the method, layout and options that it selects under decent-opt run.

    The options go to stdout as JSON. Exits with status 2 if training would reject the configuration.
    """
    try:
        for module in modules or ():
            _import(module)
        job = read_job(file)
        if isinstance(job, PlainJob):
            typer.echo(f"Method: none, because {job.reason}", err=True)
            typer.echo(json.dumps(None))
            return
        config = job.method.config
        # Files often leave the number of machines to the command line, so a single worker proves nothing.
        workers = size or (job.workers if job.workers != 1 else None) or _rows(config.topology)
        _check_exchange(config, workers)
    except ConfigError as error:
        where = f" (in {file})" if os.path.isfile(file) and file not in str(error) else ""
        typer.echo(f"decent-opt: {error}{where}", err=True)
        raise typer.Exit(2) from None
    typer.echo(f"Method: {TITLES[job.method.name]}, because {job.method.reason}", err=True)
    typer.echo(f"Layout: {_describe_layout(job)}", err=True)
    typer.echo(json.dumps(_main_options(config), indent=2))
    for warning in job.warnings:
        typer.echo(f"Warning: {warning}", err=True)
    if job.is_sharded and not config.keeps_sharding and (size or job.workers) == 1:
        typer.echo("All ranks form one replica, so nothing is compressed. Add hosts or set shard_group_size.", err=True)
    if workers is None and config.has_rounds and "topology" in config.model_fields_set:
        typer.echo("The topology was not checked against the number of workers. Pass --size N to check it.", err=True)
    if config.dense or isinstance(config.buffers, dict):
        typer.echo("Name patterns are matched against the model when training starts.", err=True)


def _main_options(config: DecentConfig) -> dict[str, Any]:
    """Return the options that are set and those that define the method. They are a configuration of the same run."""
    main = _MAIN_OPTIONS["sparse" if config.has_sparse_method else config.algorithm]
    names = config.model_fields_set | (set() if config.lossless else main)
    return {"algorithm": config.algorithm, **config.model_dump(mode="json", include=names, exclude_none=True)}


def _describe_layout(job: Job) -> str:
    """Name the engine, if it is known, and the ranks that hold one replica."""
    config = job.method.config
    if config.keeps_sharding or job.has_own_replicas:
        sharded = "sharded as without decent-opt"
    elif isinstance(config.shard_group_size, int):
        sharded = f"one replica per shard group of {config.shard_group_size}"
    else:
        sharded = "one replica per host"
    host_size = config.host_size or ("auto" if config.algorithm in CPD_PRESETS else 1)
    unsharded = "one replica per rank"
    if config.has_rounds and host_size != 1:
        group = "host" if host_size == "auto" else f"group of {host_size}"
        unsharded = f"one worker per {group}, whose ranks average their gradients"
    if job.engine is not None:
        return f"{job.engine}, {sharded if job.is_sharded else unsharded}"
    if config.keeps_sharding:
        return "the script's own"
    return f"{unsharded}; with {'FSDP2' if config.has_random_blocks else 'ZeRO or FSDP2'}, {sharded}"


def _import(module: str) -> None:
    """Import a module, also searching the current directory as `python -m` does."""
    if os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())
    try:
        if not all(part.isidentifier() for part in module.split(".")):
            raise ImportError("module names contain only letters, digits, underscores and dots")
        importlib.import_module(module)
    except ImportError as error:
        raise ConfigError(f"--import must be an importable module, got {module!r}: {error}") from None


def _rows(topology: Any) -> int | None:
    """Return the number of workers of an explicit mixing matrix, or None if the topology has none."""
    if isinstance(topology, str):
        return None
    rounds = topology if isinstance(topology[0], str) or isinstance(topology[0][0], list) else [topology]
    return next((len(W) for W in rounds if not isinstance(W, str)), None)


def _check_exchange(config: DecentConfig, workers: int | None) -> None:
    """Raise the `ConfigError` that training would raise for an invalid topology or compressor."""
    from decent_opt.compression import make_compressor, names
    from decent_opt.local_steps.cpd.setup import check_topology

    if not config.has_rounds:
        return
    check_names(config.topology)
    topology = None if workers is None else make_topology(config.topology, workers)
    if config.algorithm == "pd":
        return
    if topology is not None:
        check_topology(topology)
    try:
        make_compressor(config.compressor)
    except ConfigError as error:
        if config.compressor.partition(":")[0].strip() in names():
            raise
        raise ConfigError(f"{error} (for a custom compressor, pass its module with --import MODULE)") from None
