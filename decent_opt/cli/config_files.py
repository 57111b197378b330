"""Read the job that a configuration describes, and apply the checks that training would apply to its settings."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from decent_opt.config import DecentConfig
from decent_opt.config.accelerate_file import layer_in, read_settings
from decent_opt.config.layers import Layers, as_layers
from decent_opt.config.merge import merge_layers
from decent_opt.config.method import ResolvedMethod, resolve_method
from decent_opt.config.sources import LARGEST, OFF, as_written, is_off, read_mapping, short_repr
from decent_opt.errors import ConfigError, Unsupported
from decent_opt.integrations._internal.deepspeed.block_options import stage_of, with_block
from decent_opt.integrations._internal.deepspeed.config_guard import BLOCK, BLOCKS, has_block

_ACCELERATE_KEYS = ("distributed_type", "compute_environment", "num_processes")
_DEEPSPEED_KEYS = ("zero_optimization", "train_batch_size", "train_micro_batch_size_per_gpu", "bf16", "fp16")
_RECIPE_KEYS = ("model", "model_name_or_path", "data", "datasets", "dataset_name", "output_dir", "learning_rate")
_SCRIPTS_OWN = {"seed"}  # Scripts often keep it in DeepSpeed's file.
_ACCELERATE_STAGE = 2  # Accelerate's default ZeRO stage
# Not an error, because Lightning and many scripts add it.
_NO_BATCH_SIZE = (
    "DeepSpeed will not start with this config, unless your script adds a batch size. Set "
    '"train_micro_batch_size_per_gpu" to a number, or to "auto" for the Trainer and Accelerate.'
)


@dataclass(frozen=True)
class Job:
    """A new run under `decent-opt run`. What its files do not say is None.

    Attributes:
        has_own_replicas: Whether the files define the shard groups, as for HSDP.
        warnings: What may still stop the job, although its files are valid.
    """

    method: ResolvedMethod
    engine: str | None = None
    is_sharded: bool = False
    has_own_replicas: bool = False
    ranks: int | None = None
    hosts: int | None = None
    warnings: tuple[str, ...] = ()

    @property
    def workers(self) -> int | None:
        """The number of replicas that a method with local steps connects."""
        if self.ranks is None or self.has_own_replicas:
            return None
        config = self.method.config
        size = config.shard_group_size if self.is_sharded else config.host_size or 1
        return max(1, self.ranks // size) if isinstance(size, int) else self.hosts


@dataclass(frozen=True)
class PlainJob:
    """A run that trains uncompressed. `reason` is the clause after "because"."""

    reason: str


def read_job(source: str) -> Job | PlainJob:
    """Return the job of a recipe's job file, Accelerate's file, DeepSpeed's file, or any value of `--config`.

    Raises:
        ConfigError: If training would reject the options, or their combination with the framework's settings.
    """
    if is_off(source):
        return PlainJob("decent-opt is turned off")
    is_yaml = Path(source).suffix.lower() in (".yaml", ".yml")
    if is_yaml and _mentions(source, *_RECIPE_KEYS):
        settings = read_mapping("The job file", Path(source), is_json=False)
        if settings.keys() & _RECIPE_KEYS and "distributed_type" not in settings:
            with _naming(source):
                return _recipe_job(source, settings)
    if _mentions(source, *_ACCELERATE_KEYS) or (is_yaml and _mentions(source, BLOCK)):
        with _naming(source):
            return _accelerate_job(source)
    if not is_yaml and _mentions(source, BLOCK, BLOCKS, *_DEEPSPEED_KEYS):
        with _naming(source):
            return _deepspeed_job(_read_deepspeed(source), Layers(()))
    return Job(_method(as_layers(source)))


def _mentions(file: str, *keys: str) -> bool:
    """Search a file's text for keys, so that one with a syntax error or in UTF-16 is still recognized."""
    try:
        text = Path(file).read_bytes() if Path(file).stat().st_size <= LARGEST else b""
    except (OSError, ValueError):
        return False
    without_comments = re.sub(rb"(?<!\S)(?:#|//)[^\r\n]*", b"", text.replace(b"\0", b""))
    return re.search(rf"""\b(?:{"|".join(keys)})["']?\s*:""".encode(), without_comments) is not None


@contextmanager
def _naming(file: str) -> Iterator[None]:
    """Add the file's name to the errors that lack it."""
    try:
        yield
    except ConfigError as error:
        if file in str(error):
            raise
        raise ConfigError(f"{as_written(str(error)).removesuffix('.')} (in {file})") from None


def _method(sources: Layers) -> ResolvedMethod:
    config = merge_layers(sources.items)
    return resolve_method(config.for_shards() if sources.has_shards else config)


def _fall_back(error: Unsupported, sources: Layers) -> PlainJob:
    """Raise the error if the options name a method. The default method trains uncompressed instead."""
    from decent_opt.integrations._internal.fallback import is_default_method

    if not is_default_method(sources):
        raise error
    return PlainJob(f"for compression, {as_written(str(error)).removesuffix('.')}")


# -- recipes -----------------------------------------------------------------------------------------------------------


def _recipe_job(file: str, settings: Mapping[str, Any]) -> Job | PlainJob:
    warnings = _check_recipe_keys(file)
    sources = Layers((layer_in(file),) if BLOCK in settings else ())
    if sources.items and sources.items[0].source == OFF:
        return PlainJob(f"decent-opt is turned off by {sources.items[0].name}")
    if deepspeed := settings.get("deepspeed"):
        if not isinstance(deepspeed, dict):
            deepspeed = _read_deepspeed(str(_path_in_job(file, deepspeed)))
        job = _deepspeed_job(deepspeed, sources)
    elif settings.get("fsdp"):
        fsdp = settings.get("fsdp_config") or {}
        if not isinstance(fsdp, dict):
            fsdp = read_mapping("fsdp_config", _path_in_job(file, fsdp), is_json=True)
        job = _fsdp_job(_count(fsdp.get("version", fsdp.get("fsdp_version", 2))), sources)
    else:
        job = Job(_method(sources), "DDP")
    return replace(job, warnings=job.warnings + warnings) if isinstance(job, Job) else job


def _check_recipe_keys(file: str) -> tuple[str, ...]:
    """Raise `ConfigError` unless sft or dpo accepts a job file's keys. Return a warning if they are not installed."""
    try:
        from decent_opt.recipes import dpo, sft
        from decent_opt.recipes.support.job_file import JobParser
    except ImportError as error:
        return (f"The job's other keys were not checked: {error}",)
    errors = []
    for arguments in (sft.Arguments, dpo.Arguments):
        try:
            JobParser("check", arguments).flags_with_job([f"--config={file}"])
            return ()
        except ConfigError as error:
            errors.append(str(error))
    # Keys are checked before values, so the recipe that rejects the fewest keys is the one that the file is for.
    raise ConfigError(min(errors, key=lambda text: ("every key must" in text, text.count("'"))))


def _path_in_job(file: str, value: object) -> Path:
    """Resolve a path as the job would, either here or in the copy of the recipe that has the file in `jobs/`."""
    path = Path(str(value))
    folder = Path(file).absolute().parent
    return folder.parent / path if folder.name == "jobs" and not path.exists() else path


# -- Accelerate --------------------------------------------------------------------------------------------------------


def _accelerate_job(file: str) -> Job | PlainJob:
    settings, sources = _read_accelerate(file)
    if sources.items and sources.items[0].source == OFF:
        return PlainJob(f"decent-opt is turned off by {sources.items[0].name}")
    merge_layers(sources.items)  # The launcher checks the key before it knows the engine.
    job = _engine_job(settings, sources)
    if isinstance(job, PlainJob):
        return job

    from decent_opt.integrations._internal.hugging_face import checks

    config = job.method.config
    if config.has_rounds:
        checks.check_precision_for_local_steps(settings.mixed_precision, is_fsdp2=job.engine == "FSDP2")
    has_model_parallelism = any(_mesh_size(settings, name) > 1 for name in ("tp", "cp", "sp"))
    checks.check_parallelism(has_model_parallelism, config.keeps_sharding)
    ranks = _count(settings.num_processes)
    if job.is_sharded and ranks and config.shard_group_size and not job.has_own_replicas:
        from decent_opt.integrations._internal.deepspeed.checks import check_world

        check_world(DecentConfig(shard_group_size=config.shard_group_size), ranks)
    return replace(job, ranks=ranks, hosts=_count(settings.num_machines))


def _read_accelerate(file: str) -> tuple[Any, Layers]:
    """Return the config object that `accelerate launch` would load, and the options in its file."""
    from decent_opt.launcher.accelerate_launch import load_without_key

    read_settings(file)  # It explains syntax errors better than Accelerate does.
    if find_spec("accelerate") is None:
        raise ConfigError(f"Accelerate must be installed to check its config file, {file}.")
    try:
        settings, is_configured = load_without_key(file)
    except ConfigError:
        raise
    except (ValueError, TypeError) as error:
        raise ConfigError(f"Accelerate cannot load {file}: {error}") from None
    return settings, Layers((layer_in(file),) if is_configured else ())


def _engine_job(settings: Any, sources: Layers) -> Job | PlainJob:
    """Return the job of the engine that `distributed_type` selects."""
    from decent_opt.integrations._internal.hugging_face.checks import check_distributed_type

    if settings.compute_environment != "LOCAL_MACHINE":
        raise ConfigError("compute_environment must be LOCAL_MACHINE, because the launcher reaches no other jobs.")
    kind = settings.distributed_type
    if not kind or kind == "NO":  # YAML parses an unquoted NO as false.
        return PlainJob("distributed_type is NO or empty, so Accelerate starts a single process")
    try:
        check_distributed_type(kind)
    except Unsupported as error:
        return _fall_back(error, sources)
    if kind == "DEEPSPEED":
        return _deepspeed_job(_deepspeed_settings(settings), sources)
    if kind != "FSDP":
        return Job(_method(sources), "DDP")
    fsdp = _section(settings, "fsdp_config")
    version = _count(fsdp.get("fsdp_version", fsdp.get("version")))
    return _fsdp_job(version, sources, has_replicas=_mesh_size(settings, "dp_replicate") > 1)


def _fsdp_job(version: int | None, sources: Layers, has_replicas: bool = False) -> Job:
    from decent_opt.integrations._internal.fsdp1.options import check_options

    if version == 2:
        return Job(_method(sources), "FSDP2", is_sharded=True, has_own_replicas=has_replicas)
    method = _method(replace(sources, has_shards=True))
    check_options(method.config)
    return Job(method, "FSDP1", is_sharded=True)


def _deepspeed_settings(settings: Any) -> dict[str, Any]:
    """Return the DeepSpeed config that Accelerate loads, or the part of the one it builds that has restrictions."""
    section = _section(settings, "deepspeed_config")
    file = section.get("deepspeed_config_file")
    if file not in (None, "none"):
        with _naming(str(file)):
            return _read_deepspeed(str(file))
    stage = section.get("zero_stage")
    zero: dict[str, Any] = {"stage": int(str(stage)) if str(stage).isdecimal() else stage or _ACCELERATE_STAGE}
    for name in ("offload_optimizer", "offload_param"):
        zero[name] = {"device": section.get(f"{name}_device")}
    return {
        "train_batch_size": "auto",
        "zero_optimization": zero,
        "fp16": {"enabled": settings.mixed_precision == "fp16"},
        "gradient_accumulation_steps": section.get("gradient_accumulation_steps"),
    }


def _section(settings: Any, name: str) -> dict[str, Any]:
    section = getattr(settings, name, None) or {}
    if not isinstance(section, dict):
        raise ConfigError(f"{name} must be a mapping, got {short_repr(section)}")
    return section


def _mesh_size(settings: Any, dimension: str) -> int:
    return _count(_section(settings, "parallelism_config").get(f"parallelism_config_{dimension}_size")) or 1


def _count(value: object) -> int | None:
    """Return a positive integer, which may be quoted, or None for a placeholder such as -1 or "auto"."""
    return (int(str(value)) or None) if str(value).isdecimal() else None


# -- DeepSpeed ---------------------------------------------------------------------------------------------------------


def _deepspeed_job(settings: dict[str, Any], sources: Layers) -> Job | PlainJob:
    # These import the algorithms.
    from decent_opt.integrations._internal.deepspeed import checks
    from decent_opt.integrations._internal.deepspeed.global_settings import without_cross_host_sharding

    sources = as_layers(with_block(sources, settings))
    try:
        stage = stage_of(settings)
    except Unsupported as error:
        return _fall_back(error, sources)
    method = _method(sources)
    if checks.keeps_own_layout(settings, None, False, method.config):
        checks.check_own_layout(method.config, _count(settings.get("gradient_accumulation_steps")))
    else:
        optimizer = None if checks.has_optimizer(settings, None) else object()  # The script may pass one.
        checks.check_settings(without_cross_host_sharding(settings), None, optimizer, method.config)
    has_batch_size = "train_batch_size" in settings or "train_micro_batch_size_per_gpu" in settings
    warnings = () if has_batch_size else (_NO_BATCH_SIZE,)
    return Job(method, f"DeepSpeed ZeRO-{stage}", is_sharded=stage > 0, warnings=warnings)


def _read_deepspeed(file: str) -> dict[str, Any]:
    """Return the settings in DeepSpeed's file, after validating its block by itself."""
    settings = dict(read_mapping("DeepSpeed's config", Path(file), is_json=True))
    if b"\0" in Path(file).read_bytes():
        raise ConfigError(f"DeepSpeed's config must be in UTF-8, got UTF-16 or UTF-32 in {file}")
    if misplaced := sorted(settings.keys() & DecentConfig.model_fields.keys() - _SCRIPTS_OWN):
        raise ConfigError(f'{misplaced[0]} must be inside the "{BLOCK}" block, got it beside DeepSpeed\'s own keys')
    if has_block(settings) and settings.get(BLOCK) is not None:
        DecentConfig.options_in(settings[BLOCK], BLOCK)
    zero = settings.get("zero_optimization")
    if isinstance(zero, dict) and zero.get("stage") == "auto":  # Only Accelerate fills it in.
        zero["stage"] = _ACCELERATE_STAGE
    for name in ("offload_optimizer", "offload_param"):
        if isinstance(zero, dict) and isinstance(zero.get(name), dict) and zero[name].get("device") == "auto":
            zero[name]["device"] = None
    return settings
