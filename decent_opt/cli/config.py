"""`decent-opt config`: validate a configuration, or print its JSON schema."""

from __future__ import annotations

import importlib
import json
import os
import re
import sys
from collections import Counter
from pathlib import Path
from typing import Annotated, Any

import typer

from decent_opt.config import DecentConfig
from decent_opt.config.default_exchange import DEFAULT_EXCHANGE, with_preset
from decent_opt.config.method import MAX_SGD_WORKERS, TITLES, EntryPoint, OptimizerTraits, resolve_method, takes_preset
from decent_opt.config.method_rules import GENERAL_OPTIONS, GRADIENT_METHODS, METHOD_OF_OPTION, accepted_options
from decent_opt.config.sources import LARGEST, as_written, short_repr
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.deepspeed.config_guard import BLOCK, BLOCKS, has_block
from decent_opt.topology import make_topology
from decent_opt.topology.factory import check_names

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
            help="A JSON or YAML file, DeepSpeed's JSON file, JSON text, or a method's name.", show_default=False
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
    """Validate a configuration and print its options, including defaults, and the method that it selects.

    Exits with status 2 if the configuration is invalid.
    """
    try:
        for module in modules or ():
            _import(module)
        config, scope = load_block(file) if is_deepspeed_file(file) else (DecentConfig.load(file), None)
        workers = _rows(config.topology) if size is None else size
        _check_exchange(with_preset(config, DEFAULT_EXCHANGE) if takes_preset(config) else config, workers)
    except ConfigError as error:
        typer.echo(f"decent-opt: {error}", err=True)
        raise typer.Exit(2) from None
    typer.echo(json.dumps(config.model_dump(mode="json", include=_known_options(config)), indent=2))
    if scope is not None:
        typer.echo(scope, err=True)
    typer.echo("\n".join(_describe_methods(config)), err=True)
    if workers is None and config.has_rounds and ("topology" in config.model_fields_set or not takes_preset(config)):
        typer.echo("The topology was not checked against the number of workers. Pass --size N to check it.", err=True)
    if config.dense or isinstance(config.buffers, dict):
        typer.echo("Name patterns are matched against the model when training starts.", err=True)


def _known_options(config: DecentConfig) -> set[str]:
    """Return the options that apply to the method, except those that depend on the entry point or the optimizer."""
    unset = {"timeout"} - config.model_fields_set  # Its default is the framework's own, if there is a framework.
    if not config.has_rounds:
        return set(accepted_options(config)) - unset
    if takes_preset(config) or not resolve_method(config, EntryPoint.LAUNCHER).config.has_rounds:
        return (config.model_fields_set | GENERAL_OPTIONS) - unset
    return type(config).model_fields.keys() - METHOD_OF_OPTION - unset


def _describe_methods(config: DecentConfig) -> list[str]:
    """Name the method of a new run and the reason, for each entry point and optimizer that differs."""
    optimizers = [
        OptimizerTraits("adam", "Adam"),
        OptimizerTraits("sgd", "momentum SGD"),
        OptimizerTraits("sgd at scale", f"momentum SGD on more than {MAX_SGD_WORKERS} workers"),
        OptimizerTraits("other", "other optimizers"),
    ]
    texts = {}
    for entry_point in EntryPoint:
        methods = [resolve_method(config, entry_point, optimizer) for optimizer in optimizers]
        lines = [f"{TITLES[method.name]}, because {method.reason}" for method in methods]
        if len(set(lines)) > 1:
            lines = [f"{optimizer.name}: {line}" for optimizer, line in zip(optimizers, lines, strict=True)]
        texts[entry_point] = "".join(f"\n  {line}" for line in dict.fromkeys(lines))
    if len(set(texts.values())) == 1:
        return [f"Method:{texts[EntryPoint.LAUNCHER]}"]
    return [f"Method with {entry_point.value}:{text}" for entry_point, text in texts.items()]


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
    """Raise the `ConfigError` that training would raise for an invalid topology, compressor or gamma."""
    from decent_opt.algorithms.cpd_sgdm.setup import check_topology
    from decent_opt.algorithms.onebit.algorithm import check_gamma
    from decent_opt.compression import make_compressor, names

    if not config.has_rounds:
        return
    check_names(config.topology)
    topology = None if workers is None else make_topology(config.topology, workers)
    if config.algorithm != "cpd":
        return
    if topology is not None:
        check_topology(topology)
    if isinstance(config.topology, str):
        check_gamma(config, config.topology.strip())
    try:
        make_compressor(config.compressor)
    except ConfigError as error:
        if config.compressor.partition(":")[0].strip() in names():
            raise
        raise ConfigError(f"{error} (for a custom compressor, pass its module with --import MODULE)") from None


# -- decent-opt's options in a DeepSpeed file --------------------------------------------------------------------------

# These keys are found in the text, so that a file with a syntax error is still recognized.
_KEYS = (BLOCK, BLOCKS, "zero_optimization", "train_batch_size", "train_micro_batch_size_per_gpu", "bf16", "fp16")
_ANY_KEY = re.compile(rf"""\b(?:{"|".join(_KEYS)})["']?\s*:""".encode())
_SCRIPTS_OWN = {"seed"}  # Scripts often keep it in this file.


def is_deepspeed_file(file: str) -> bool:
    """Return whether `file` is the path of a DeepSpeed configuration, rather than a file of options."""
    path = Path(file)
    try:
        is_candidate = path.suffix.lower() not in (".yaml", ".yml") and path.stat().st_size <= LARGEST
        return is_candidate and _ANY_KEY.search(path.read_bytes()) is not None
    except (OSError, ValueError):
        return False


def load_block(file: str) -> tuple[DecentConfig, str]:
    """Return the options in a DeepSpeed configuration, and a sentence that says what was checked.

    Raises:
        ConfigError: If DeepSpeed could not read the file, or the options are invalid or misplaced.
    """
    settings = _read(file)
    try:
        key, options = _find_options(settings)
        config = DecentConfig.load(DecentConfig.options_in(options, key or BLOCK))
    except ConfigError as error:
        raise ConfigError(f"{as_written(str(error)).removesuffix('.')} (in {file})") from None
    found = f'Only its "{key}" block was checked' if key else f'It has no "{BLOCK}" block, so the defaults apply'
    return config, f"{file} is a DeepSpeed configuration. {found}."


def _find_options(settings: dict[str, Any]) -> tuple[str | None, Any]:
    """Return the key of the block, or None if there is none, and its options."""
    if misplaced := sorted(settings.keys() & DecentConfig.model_fields.keys() - _SCRIPTS_OWN):
        raise ConfigError(f'{misplaced[0]} must be inside the "{BLOCK}" block, got it beside DeepSpeed\'s own keys')
    if not has_block(settings):
        return None, {}
    if BLOCKS not in settings:
        return BLOCK, {} if settings[BLOCK] is None else settings[BLOCK]
    from decent_opt.integrations._internal.deepspeed.blocks import check_blocks  # imports the algorithms

    zero = settings.get("zero_optimization")
    check_blocks(settings, settings[BLOCKS], zero.get("stage", 0) if isinstance(zero, dict) else int(bool(zero)))
    shared = {name: value for name, value in settings[BLOCKS].items() if name in GRADIENT_METHODS["blocks"]}
    return BLOCKS, {"algorithm": "blocks", **shared}


def _read(file: str) -> dict[str, Any]:
    """Parse the file as DeepSpeed does. Its parser, hjson, accepts comments and trailing commas."""
    loads = json.loads
    remedy = ""
    try:
        from hjson import loads  # type: ignore[no-redef]
    except ImportError:
        remedy = "; for comments and trailing commas, install deepspeed or hjson"
    try:
        settings = loads(Path(file).read_text("utf-8"), object_pairs_hook=_without_duplicates)
    except (ValueError, IndexError, RecursionError) as error:  # hjson raises IndexError in an open comment.
        raise ConfigError(f"DeepSpeed's config must be valid JSON, got {file}: {error}{remedy}") from None
    if not isinstance(settings, dict):
        raise ConfigError(f"DeepSpeed's config must be a mapping, got {short_repr(settings)} in {file}")
    return settings


def _without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    for key, count in Counter(key for key, _ in pairs).items():
        if count > 1:
            raise ValueError(f"the key {short_repr(key)} appears {count} times")
    return dict(pairs)
