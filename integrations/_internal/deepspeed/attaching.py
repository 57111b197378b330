"""Give a DeepSpeed engine its method, as `engine.decent`. All entry points end here.

    ShardedEngine      averages gradients in the script's own layout
    AllReduceEngine    averages gradients between replicas: in stage 0, or with shard groups
    DecentEngine       takes local steps, also between replicas

A script builds its engine before it loads a checkpoint. If the options name no method, an `AllReduceEngine` therefore
gives way to the local steps of a checkpoint, except in a script that has not called us (`keep_averaging`).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from decent_opt._signatures import signature
from decent_opt.communication import connect
from decent_opt.config import DecentConfig
from decent_opt.config.method import RESUMED, resolve_method
from decent_opt.config.switches import check_not_elastic
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.deepspeed.allreduce import AllReduceEngine
from decent_opt.integrations._internal.deepspeed.block_options import stage_of
from decent_opt.integrations._internal.deepspeed.checkpoint import Checkpoints, saved_method_in
from decent_opt.integrations._internal.deepspeed.checks import check, keeps_own_layout
from decent_opt.integrations._internal.deepspeed.engine import DecentEngine
from decent_opt.integrations._internal.deepspeed.init import ShardGroups, has_shard_groups
from decent_opt.integrations._internal.deepspeed.plain_checkpoint import PlainCheckpoints
from decent_opt.integrations._internal.deepspeed.private_api import masters_of, settings_of
from decent_opt.integrations._internal.deepspeed.saved_files import wants_average
from decent_opt.integrations._internal.deepspeed.sharded.engine import ShardedEngine
from decent_opt.integrations._internal.deepspeed.sharding import check_same_slices
from decent_opt.integrations._internal.distributed import group_size, raise_on_all_ranks
from decent_opt.optim.worker import wait_as_long_as


def attach_engine(engine: Any, config: DecentConfig) -> None:
    """Attach a method to an engine before its first step. Collective.

    Args:
        config: The options to run with.

    Raises:
        ConfigError, Disagreement: On every rank, if a setting is not supported or differs between ranks.
    """
    if (present := vars(engine).get("decent")) is not None:
        _adopt(present, config)
        return
    settings = settings_of_engine(engine)
    with raise_on_all_ranks() as fingerprint:
        check_not_elastic("DeepSpeed")
        fingerprint.update(setup_fingerprint(config))
        fingerprint["gradient_accumulation_steps"] = str(engine.gradient_accumulation_steps())
        shards = stage_of(settings) > 0
    has_groups = engine.mpu is not None or engine.mesh_device is not None
    if keeps_own_layout(settings, engine.module, has_groups, config) and not has_shard_groups(engine.module):
        ShardedEngine(engine, config)
        return
    with raise_on_all_ranks():
        check(settings, engine.module, engine.basic_optimizer, config)
        if shards:
            _check_shard_groups(engine, config)
        masters = masters_of(engine)
    if shards:
        check_same_slices(engine)
    if config.has_rounds:
        transport = connect(engine.mpu.inter_node if shards else None, config.timeout)
        decent = DecentEngine(engine, masters, config, transport)
        wait_as_long_as(None, decent.rounds)
        Checkpoints(decent)
        return
    replicas = AllReduceEngine(engine, masters, config)
    PlainCheckpoints(replicas)
    if "algorithm" not in config.model_fields_set:
        replicas.replacements.wrap(engine, "load_checkpoint", partial(_load_with_saved_method, replicas))


def settings_of_engine(engine: Any) -> dict[str, Any]:
    """Return the DeepSpeed config of an engine."""
    return engine.config if isinstance(engine.config, dict) else settings_of(engine.config) or {}


def setup_fingerprint(config: DecentConfig) -> dict[str, str]:
    """Return the options that decide which collectives set up an engine."""
    return {name: repr(getattr(config, name)) for name in ("algorithm", "shard_group_size", "sync_init")}


def _adopt(present: Any, config: DecentConfig) -> None:
    """Accept a second call for an engine. The launcher attaches before it knows the options of a Trainer."""
    if config == present.config:
        return
    if not (isinstance(present, ShardedEngine) and present.can_adopt(config)):
        raise ConfigError(f"config must match the engine's existing options, {present.config!r}, got {config!r}.")
    present.requested = config
    present.configure(resolve_method(config))


def _check_shard_groups(engine: Any, config: DecentConfig) -> None:
    if not isinstance(engine.mpu, ShardGroups):
        raise ConfigError(
            f"The ZeRO stage must be 0 for attach() without shard groups, got stage "
            f"{int(engine.zero_optimization_stage())}. Build the engine with "
            "decent_opt.integrations.deepspeed.initialize, which forms the shard groups first, or set "
            'algorithm="allreduce" and no shard_group_size.'
        )
    if group_size(config) not in (None, size := engine.seq_dp_world_size):
        raise ConfigError(
            f"shard_group_size must match the {size} ranks of the engine's groups, got {group_size(config)}."
        )


def _load_with_saved_method(decent: AllReduceEngine, load: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    call = signature(load).bind(*args, **kwargs)
    call.apply_defaults()
    given = call.arguments
    resumes = given["load_optimizer_states"] and not given["load_module_only"]
    may_switch = resumes and not wants_average(decent.engine)
    saved = saved_method_in(given["load_dir"], given["tag"]) if may_switch else None
    if saved is None or not saved.has_rounds:
        return load(*args, **kwargs)
    engine = decent.engine
    config = resolve_method(decent.requested, saved=saved).config
    decent.detach()
    attach_engine(engine, config)
    engine.decent.monitor.report.reason = RESUMED
    return engine.load_checkpoint(*args, **kwargs)
