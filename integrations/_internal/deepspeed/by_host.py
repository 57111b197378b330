"""Build DeepSpeed engines with ZeRO inside each host and our exchange across hosts.

A program calls `zero.Init` and `initialize` separately, and may know nothing of shard groups. Both calls therefore use
groups that are created on first use and shared by the whole process.
"""

from __future__ import annotations

import importlib
import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from copy import copy
from functools import cache, wraps
from typing import Any, Literal
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from decent_opt._patching import once, patch
from decent_opt._private_api import DEEPSPEED
from decent_opt._signatures import signature
from decent_opt.communication import time_limit
from decent_opt.communication.hosts import groups_of
from decent_opt.config import DecentConfig
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.deepspeed.attaching import attach_engine
from decent_opt.integrations._internal.deepspeed.block_options import stage_of
from decent_opt.integrations._internal.deepspeed.checks import check, check_world, has_optimizer, keeps_own_layout
from decent_opt.integrations._internal.deepspeed.equal_start import broadcasting_differences, equalize
from decent_opt.integrations._internal.deepspeed.extension import give_each_rank_own_data
from decent_opt.integrations._internal.deepspeed.gathered_edits import share_edits, share_engine_edits
from decent_opt.integrations._internal.deepspeed.global_settings import (
    count_batches_globally,
    with_batch_per_rank,
    without_cross_host_sharding,
)
from decent_opt.integrations._internal.deepspeed.init import ShardGroups, has_shard_groups, init_distributed
from decent_opt.integrations._internal.deepspeed.private_api import settings_of
from decent_opt.integrations._internal.deepspeed.sharding import answering_rank, reshard
from decent_opt.integrations._internal.distributed import add_memory_advice, group_size, raise_on_all_ranks, shard_ranks

# `deepspeed.initialize` takes its settings from one of these arguments, or from one of these attributes of `args`.
_ARGUMENTS = ("config", "config_params")
_FLAGS = ("deepspeed_config", "deepscale_config")
_GROUPS = ("mpu", "mesh_param")  # its arguments for model and sequence parallelism

_options: Callable[[], DecentConfig | None] = DecentConfig
# For each world, the shard groups by their requested size.
_groups: WeakKeyDictionary[Any, dict[int | None, ShardGroups]] = WeakKeyDictionary()


def shard_by_host(options: Callable[[], DecentConfig | None]) -> None:
    """Make `zero.Init` shard within this rank's shard group unless it is given a group. Idempotent, not collective.

    Args:
        options: returns the options, whose `shard_group_size` overrides the detection of hosts, or None to leave
            the sharding to DeepSpeed.
    """
    global _options
    importlib.import_module("deepspeed")  # First, because the launcher's import hook calls this with its own options.
    _options = options
    _patch_zero_init()


def initialize_by_host(
    config: DecentConfig, /, *args: Any, attach: bool = True, **kwargs: Any
) -> tuple[Any, Any, Any, Any]:
    """Build an engine from the arguments of an unchanged `deepspeed.initialize` call. Collective.

    `train_batch_size` is that of all ranks, unless the script passes shard groups as `mpu`, whose ranks DeepSpeed then
    counts as usual. An engine without an optimizer, such as a reference model's, is sharded within hosts too, but
    exchanges nothing. A patch of `deepspeed.initialize` that calls this function must be made with `functools.wraps`.

    Args:
        config: the decent-opt options, already merged with the block in DeepSpeed's settings.
        attach: if False, the caller must call `attach_engine` before the first step.

    Returns:
        (engine, optimizer, training_dataloader, lr_scheduler), as DeepSpeed.
    """
    DEEPSPEED.check()
    original = _original_initialize()
    given = dict(signature(original).bind(*args, **kwargs).arguments)
    init_distributed_for(given)
    with raise_on_all_ranks() as fingerprint:
        is_kept = not stage_of(settings_in(given)) and call_keeps_layout(given, config)
        fingerprint["layout"] = "the script's own" if is_kept else "replicas"
    if is_kept:  # Stage 0 has no shards to move into hosts.
        result: tuple[Any, Any, Any, Any] = original(**given)
        if attach:
            attach_engine(result[0], config)
        return result
    with raise_on_all_ranks() as fingerprint:
        check_call(given, config)
        own_groups = given.get("mpu")
        settings = without_cross_host_sharding(settings_in(given))
        if own_groups is None:
            settings = with_batch_per_rank(settings, dist.get_world_size())
        given = _without_settings(given) | {"config": settings}
        stage = stage_of(settings)
        trains = has_optimizer(settings, given.get("optimizer"))
        fingerprint["zero_optimization.stage"] = str(stage)
        fingerprint["shard_group_size"] = str(group_size(config))
    groups = (own_groups or _shared_groups(config)) if stage else None
    with _advice_on_memory(groups):
        if groups is not None:
            given["mpu"] = groups
            reshard(given["model"], groups, given["config"])
        with nullcontext() if stage else broadcasting_differences(config):
            engine, optimizer, _, scheduler = original(**given)
        if groups is not None:
            _adapt(engine, groups)
            if own_groups is None:
                count_batches_globally(engine, dist.get_world_size(groups.inter_node))
        if trains and attach:
            attach_engine(engine, config)
        elif not trains and groups is not None and config.sync_init:
            equalize(engine, config)
            share_engine_edits(engine, identical=engine.module.parameters())
    return engine, optimizer, engine.training_dataloader, scheduler


def check_call(given: dict[str, Any], config: DecentConfig) -> None:
    """Raise `ConfigError` unless these arguments of `deepspeed.initialize`, by name, can build replicas."""
    settings = without_cross_host_sharding(settings_in(given))
    if has_optimizer(settings, given.get("optimizer")):
        check(settings, given.get("model"), given.get("optimizer"), config)
    for name in _GROUPS:
        if given.get(name) is not None and not (stage_of(settings) and isinstance(given[name], ShardGroups)):
            exception = " or, with ZeRO stages 1 to 3, the result of shard_groups()" if name == "mpu" else ""
            raise ConfigError(
                f"{name} must be None{exception}, because decent-opt forms the process groups of its replicas, got "
                f"{given[name]!r}. Otherwise, use the default method without shard_group_size."
            )


def init_distributed_for(given: dict[str, Any]) -> None:
    """Call `init_distributed` as `deepspeed.initialize` would with these arguments."""
    init_distributed(**{name: given[name] for name in ("distributed_port", "dist_init_required") if name in given})


def call_keeps_layout(given: dict[str, Any], config: DecentConfig) -> bool:
    """Return whether these arguments of `deepspeed.initialize`, by name, build an engine in the script's own layout."""
    if isinstance(given.get("mpu"), ShardGroups) or has_shard_groups(given.get("model")):
        return False
    has_groups = any(given.get(name) is not None for name in _GROUPS)
    return keeps_own_layout(settings_in(given), given.get("model"), has_groups, config)


def form_shard_groups(size: int | Literal["host"] | None) -> ShardGroups:
    """Create groups of `size` consecutive ranks, or by default of each host's ranks. Collective."""
    init_distributed()
    with raise_on_all_ranks():
        check_world(DecentConfig(shard_group_size=size), dist.get_world_size())
    groups = ShardGroups(groups_of(shard_ranks(None if size == "host" else size), time_limit()))
    share_edits(groups.intra_node, groups.inter_node)
    return groups


def settings_in(given: dict[str, Any]) -> dict[str, Any]:
    """Return DeepSpeed's settings from the arguments of `deepspeed.initialize`, by name."""
    sources = [*map(given.get, _ARGUMENTS), *(getattr(given.get("args"), name, None) for name in _FLAGS)]
    for source in sources:
        if (settings := settings_of(source)) is not None:
            return settings
    raise ConfigError("deepspeed.initialize must be given a config, got None. Pass config or --deepspeed_config.")


@cache
def _original_initialize() -> Callable[..., Any]:
    import deepspeed

    original: Callable[..., Any] = inspect.unwrap(deepspeed.initialize)
    return original


@once
def _patch_zero_init() -> None:
    from deepspeed import zero

    _original_initialize()
    construct = zero.Init.__init__
    convert: Any = getattr(zero.Init, "_post_init_method", None)

    @wraps(construct)
    def construct_by_host(*args: Any, **kwargs: Any) -> None:
        call = signature(construct).bind(*args, **kwargs)
        given = call.arguments
        placed = any(given.get(name) for name in ("data_parallel_group", "sequence_data_parallel_group", "mpu"))
        config = None
        if given.get("enabled", True) and not placed:
            if DEEPSPEED.is_available():  # Otherwise `deepspeed.initialize` decides whether the job may go on.
                init_distributed()
            config = _options()
        if config is not None:
            DEEPSPEED.check()
            groups = _shared_groups(config)
            given["self"].decent_groups = groups
            given["data_parallel_group"] = groups.intra_node
            for name in ("config_dict_or_path", "config"):
                if (settings := settings_of(given.get(name))) is not None:
                    given[name] = without_cross_host_sharding(settings)
        construct(*call.args, **call.kwargs)

    @wraps(convert)
    def convert_with_advice(self: Any, module: torch.nn.Module) -> None:
        with _advice_on_memory(getattr(self, "decent_groups", None)):
            convert(self, module)

    patch("deepspeed.zero.Init", __init__=construct_by_host)
    if convert is not None:
        patch("deepspeed.zero.Init", _post_init_method=convert_with_advice)


def _shared_groups(config: DecentConfig) -> ShardGroups:
    """Return the process-wide shard groups. The first call for a size is collective."""
    init_distributed()
    by_size = _groups.setdefault(dist.group.WORLD, {})
    size = group_size(config)
    if size not in by_size:
        by_size[size] = form_shard_groups(size)
    return by_size[size]


def _without_settings(given: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of `initialize` without DeepSpeed's settings, which it accepts in one place only."""
    rest = {name: value for name, value in given.items() if name not in _ARGUMENTS}
    for name in _FLAGS:
        if getattr(rest.get("args"), name, None) is not None:
            rest["args"] = copy(rest["args"])
            setattr(rest["args"], name, None)
    return rest


def _adapt(engine: Any, groups: ShardGroups) -> None:
    """Make an engine that knows only its shard group behave as its program expects."""
    give_each_rank_own_data(engine)
    # DeepSpeed gathers the model for global rank 0 only, but `save_on_each_node` needs it on every host.
    rank = 0 if engine.local_rank == 0 else dist.get_rank(groups.intra_node)
    engine._zero3_consolidated_16bit_state_dict = answering_rank(rank)(engine._zero3_consolidated_16bit_state_dict)
    for name in ("forward", "backward", "_take_model_step"):
        setattr(engine, name, _advice_on_memory(groups)(getattr(engine, name)))


@contextmanager
def _advice_on_memory(groups: ShardGroups | None) -> Iterator[None]:
    """Explain in an out-of-memory error that the model is sharded over fewer ranks than its program asked for."""
    try:
        yield
    except torch.OutOfMemoryError as error:
        if groups is not None:
            add_memory_advice(error, dist.get_world_size(groups.intra_node))
        raise
