"""DeepSpeed: replace its all-reduce with a compressed or periodic exchange, selected by a block in its JSON config.

    {"train_micro_batch_size_per_gpu": 8, ..., "decent_opt": {"algorithm": "allreduce", "bits": 4}}

    engine, optimizer, _, scheduler = initialize(model=model, optimizer=optimizer, config="ds.json")

The block holds the fields of `DecentConfig`. Without it, `initialize` and `attach` leave DeepSpeed unchanged, with
bit-identical results.

In ZeRO stage 0, every rank is a worker. In stages 1 to 3, the ranks of a host, or `shard_group_size` consecutive ranks,
hold one replica together. Each rank exchanges its shard with the ranks that hold the same shard in other groups: its
gradients with `algorithm="allreduce"`, and its parameters with the other methods. Only `sparse` keeps the
model sharded over all ranks by default.
"""

from __future__ import annotations

import os
from contextlib import nullcontext
from typing import Any, Literal

import torch.distributed as dist

from decent_opt._private_api import DEEPSPEED
from decent_opt.communication import connect, time_limit
from decent_opt.communication.hosts import groups_of
from decent_opt.config import DecentConfig, Source, resolve
from decent_opt.config.method import resolve_method
from decent_opt.config.switches import check_not_elastic
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.deepspeed import island
from decent_opt.integrations._internal.deepspeed.allreduce import AllReduceEngine
from decent_opt.integrations._internal.deepspeed.block_options import blocks_options, keeps_blocks, stage_of, with_block
from decent_opt.integrations._internal.deepspeed.blocks import BlockGradients, check_blocks
from decent_opt.integrations._internal.deepspeed.checkpoint import Checkpoints
from decent_opt.integrations._internal.deepspeed.checks import check, check_world, keeps_own_layout
from decent_opt.integrations._internal.deepspeed.config_guard import BLOCK, BLOCKS, has_block
from decent_opt.integrations._internal.deepspeed.engine import DecentEngine
from decent_opt.integrations._internal.deepspeed.equal_start import broadcasting_differences
from decent_opt.integrations._internal.deepspeed.gathered_edits import share_edits
from decent_opt.integrations._internal.deepspeed.init import ShardGroups, has_global_shard_groups, init_distributed
from decent_opt.integrations._internal.deepspeed.plain_checkpoint import PlainCheckpoints
from decent_opt.integrations._internal.deepspeed.private_api import check_engine, masters_of, settings_of
from decent_opt.integrations._internal.deepspeed.sharded.engine import ShardedEngine
from decent_opt.integrations._internal.deepspeed.sharding import check_same_slices, reshard
from decent_opt.integrations._internal.distributed import group_size, raise_on_all_ranks, shard_ranks
from decent_opt.islands import VARIABLE
from decent_opt.worker.base import wait_as_long_as

__all__ = [
    "AllReduceEngine",
    "DecentEngine",
    "attach",
    "init_distributed",
    "initialize",
    "shard_groups",
]


def initialize(
    args: Any = None,
    model: Any = None,
    optimizer: Any = None,
    model_parameters: Any = None,
    training_data: Any = None,
    lr_scheduler: Any = None,
    distributed_port: int = 29500,
    mpu: Any = None,
    dist_init_required: bool | None = None,
    collate_fn: Any = None,
    config: Any = None,
    mesh_param: Any = None,
    config_params: Any = None,
    meet: str | None = None,
) -> tuple[Any, Any, Any, Any]:
    """Create an engine like `deepspeed.initialize`, and apply the `decent_opt` block of its config.

    Args:
        mpu: None or, with ZeRO stages 1 to 3, the result of `shard_groups` if you created the groups beforehand.
        meet: The rendezvous address for elastic training, in which all ranks of this job form one island; see
            `docs/elastic.md`. `engine.decent` is then the `Decentralized` optimizer. Defaults to the environment
            variable `DECENT_OPT_MEET`.
        others: As in DeepSpeed. In stages 1 to 3, `train_batch_size` is the batch size of one shard group.

    Returns:
        (engine, optimizer, training_dataloader, lr_scheduler), as DeepSpeed. `engine.decent` is an `AllReduceEngine`
        with `algorithm="allreduce"` or `"blocks"`, and otherwise a `DecentEngine`. It provides `engine.consensus_()`
        and `with engine.averaged():`.

    Raises:
        ConfigError, Disagreement: If an option in the block is unknown or invalid, which is detected before any process
            group is created, or if a DeepSpeed setting is not supported.
    """
    given = dict(locals())
    address = given.pop("meet") or os.environ.get(VARIABLE)
    import deepspeed

    DEEPSPEED.check()
    settings = settings_of(config if config is not None else config_params, args)
    if settings is None or not (address or has_block(settings)):
        return deepspeed.initialize(**given)
    resolved = _resolved(None, settings)
    with raise_on_all_ranks():
        ready = _ready(resolved)
        if address and BLOCKS in settings:
            raise ConfigError(f"{BLOCKS} must be unset with meet, got {settings[BLOCKS]!r}.")
    if address:
        return island.initialize(given, settings, ready, address)
    has_groups = mpu is not None or mesh_param is not None
    if ready.is_sparse and keeps_own_layout(settings, model, has_groups, ready):
        init_distributed(distributed_port=distributed_port, dist_init_required=dist_init_required)
        engine, basic, _, scheduler = deepspeed.initialize(**given)
        return attach(engine), basic, engine.training_dataloader, scheduler
    with raise_on_all_ranks():
        if keeps_blocks(settings):
            check_blocks(settings, settings[BLOCKS], stage_of(settings))
        check(settings, model, optimizer, ready)
        if mesh_param is not None:
            raise ConfigError(f"mesh_param must be None with decent_opt, got {mesh_param!r}.")
        if mpu is not None and not (stage_of(settings) and isinstance(mpu, ShardGroups)):
            raise ConfigError(
                f"mpu must be None or, with ZeRO stages 1 to 3, the result of shard_groups(), got {mpu!r}."
            )
    init_distributed(distributed_port=distributed_port, dist_init_required=dist_init_required)
    stage = stage_of(settings)
    with raise_on_all_ranks() as fingerprint:  # ranks that differ in these would wait in different collectives
        fingerprint["zero_optimization.stage"] = str(stage)
        fingerprint.update(_method(ready))
    if stage and mpu is None:
        given["mpu"] = shard_groups(group_size(ready))
    if stage == 3:
        reshard(model, given["mpu"], settings)
    # In stage 0 DeepSpeed would send the whole model to all hosts, even if each has loaded the same weights.
    with nullcontext() if stage else broadcasting_differences(ready):
        engine, basic, _, scheduler = deepspeed.initialize(**given)
    attach(engine)
    return engine, basic, engine.training_dataloader, scheduler


def attach(engine: Any, config: Source = None) -> Any:
    """Attach decent-opt to an engine that was created elsewhere, such as by Accelerate or the Trainer. Collective.

    Args:
        engine: A DeepSpeed engine before its first step. With `algorithm="allreduce"`, an ordinary engine keeps its
            sharding and model parallelism. The other methods need stage 0 or an `mpu` from `shard_groups`.
        config: Options that override those of the block in the engine's DeepSpeed config. With neither, the engine is
            left unchanged.

    Returns:
        The same engine.

    Raises:
        ConfigError, Disagreement: As in `initialize`.
    """
    settings = engine.config if isinstance(engine.config, dict) else settings_of(engine.config) or {}
    if config is None and keeps_blocks(settings):
        return _attach_blocks(engine, settings)
    if config is None and not has_block(settings):
        return engine
    resolved = _resolved(config, settings)
    present: AllReduceEngine | DecentEngine | ShardedEngine | BlockGradients | None = engine.__dict__.get("decent")
    if isinstance(present, ShardedEngine) and resolved != present.config and present.can_adopt(_ready(resolved)):
        present.configure(resolve_method(_ready(resolved)))
    if present is not None:
        if resolved != present.config:
            raise ConfigError(f"config must match the engine's existing options, {present.config!r}, got {resolved!r}.")
        return engine
    with raise_on_all_ranks() as fingerprint:
        check_not_elastic("DeepSpeed")
        ready = _ready(resolved)
        fingerprint.update(_method(ready))
        fingerprint["gradient_accumulation_steps"] = str(engine.gradient_accumulation_steps())
        shards = stage_of(settings) > 0
    has_groups = engine.mpu is not None or engine.mesh_device is not None
    has_shard_groups = isinstance(engine.mpu, ShardGroups) or has_global_shard_groups()
    if keeps_own_layout(settings, engine.module, has_groups, ready) and not has_shard_groups:
        ShardedEngine(engine, ready)
        return engine
    with raise_on_all_ranks():
        check(settings, engine.module, engine.basic_optimizer, ready)
        if shards and not isinstance(engine.mpu, ShardGroups):
            raise ConfigError(
                f"The ZeRO stage must be 0 for attach() without shard groups, got stage {stage_of(settings)}. Build "
                "the engine with decent_opt.integrations.deepspeed.initialize, which forms the shard groups first, "
                'or set algorithm="allreduce" and no shard_group_size.'
            )
        if shards and group_size(ready) not in (None, engine.mpu.get_data_parallel_world_size()):
            size = engine.mpu.get_data_parallel_world_size()
            raise ConfigError(
                f"shard_group_size must match the {size} ranks of the engine's groups, got {group_size(ready)}."
            )
        masters = masters_of(engine)
    if shards:
        check_same_slices(engine)
    if not ready.has_rounds:
        PlainCheckpoints(AllReduceEngine(engine, masters, ready))
        return engine
    transport = connect(engine.mpu.inter_node if shards else None, ready.timeout)
    decent = DecentEngine(engine, masters, ready, transport)
    wait_as_long_as(None, decent.rounds)
    Checkpoints(decent)
    return engine


def _attach_blocks(engine: Any, settings: dict[str, Any]) -> Any:
    if "decent" not in engine.__dict__:
        with raise_on_all_ranks():
            check_blocks(settings, settings[BLOCKS], stage_of(settings))
            check(settings, engine.module, engine.basic_optimizer, DecentConfig())
            check_engine(engine)
        BlockGradients(engine, blocks_options(settings))
    return engine


def shard_groups(size: int | Literal["host"] | None = None) -> ShardGroups:
    """Create groups of `size` consecutive ranks that each hold one replica. Collective over all ranks.

    If `size` is None or "host", the ranks of each host form a group. `initialize` calls this function by itself. Call
    it earlier to build a model under `deepspeed.zero.Init` without sending it between hosts:

        groups = shard_groups(8)
        with deepspeed.zero.Init(data_parallel_group=groups.intra_node, config_dict_or_path=config):
            model = ...
        engine, *_ = initialize(model=model, mpu=groups, config=config, ...)

    Raises:
        ConfigError: If the world size is not a multiple of `size`.
    """
    init_distributed()
    with raise_on_all_ranks():
        check_world(DecentConfig(shard_group_size=size), dist.get_world_size())
    groups = ShardGroups(groups_of(shard_ranks(None if size == "host" else size), time_limit()))
    share_edits(groups.intra_node, groups.inter_node)
    return groups


def _method(config: DecentConfig) -> dict[str, str]:
    """Return the options that decide which collectives set up an engine."""
    return {name: repr(getattr(config, name)) for name in ("algorithm", "shard_group_size", "sync_init")}


def _resolved(config: Source, settings: dict[str, Any]) -> DecentConfig | ConfigError:
    """Merge the block with the other sources. An error is returned, so that the caller can raise it on all ranks."""
    if not isinstance(block := settings.get(BLOCK, {}), (dict, str)) and config is None:
        return ConfigError(f'{BLOCK} must be a mapping of options such as {{"period": 8}}, got {block!r}.')
    return resolve(with_block(config, settings), {})


def _ready(resolved: DecentConfig | ConfigError) -> DecentConfig:
    if isinstance(resolved, ConfigError):
        raise resolved
    return resolved
