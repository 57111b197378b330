"""DeepSpeed: replace its all-reduce with a compressed or periodic exchange, selected by a block in its JSON config.

    {"train_micro_batch_size_per_gpu": 8, ..., "decent_opt": {"algorithm": "allreduce", "bits": 4}}

    engine, optimizer, _, scheduler = initialize(model=model, optimizer=optimizer, config="ds.json")

The block holds the fields of `DecentConfig`. Without it, and without options from the launcher or DECENT_OPT_CONFIG,
`initialize` and `attach` leave DeepSpeed unchanged, with bit-identical results.

By default, ZeRO keeps its sharding, and only its collectives are replaced. With local steps or `shard_group_size`, the
ranks of a host, or that many consecutive ranks, hold one replica together. Each rank then exchanges its shard with the
ranks that hold the same shard in other groups. In stage 0, every rank holds a replica.
"""

from __future__ import annotations

import os
from contextlib import nullcontext
from typing import Any, Literal

from decent_opt._private_api import DEEPSPEED
from decent_opt.config import DecentConfig, Source
from decent_opt.config.layers import process_layers
from decent_opt.config.merge import merge
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.deepspeed import island
from decent_opt.integrations._internal.deepspeed.allreduce import AllReduceEngine
from decent_opt.integrations._internal.deepspeed.attaching import attach_engine, settings_of_engine, setup_fingerprint
from decent_opt.integrations._internal.deepspeed.block_options import stage_of, with_block
from decent_opt.integrations._internal.deepspeed.broadcasts import skip_equal_broadcasts
from decent_opt.integrations._internal.deepspeed.by_host import (
    call_keeps_layout,
    check_call,
    form_shard_groups,
    initialize_by_host,
)
from decent_opt.integrations._internal.deepspeed.checks import check_plain_optimizer
from decent_opt.integrations._internal.deepspeed.config_guard import BLOCK, BLOCKS, has_block
from decent_opt.integrations._internal.deepspeed.engine import DecentEngine
from decent_opt.integrations._internal.deepspeed.init import ShardGroups, init_distributed
from decent_opt.integrations._internal.deepspeed.private_api import settings_of
from decent_opt.integrations._internal.distributed import raise_on_all_ranks
from decent_opt.islands import VARIABLE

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
        mpu: As in DeepSpeed, or the result of `shard_groups` for one replica per group. `train_batch_size` then counts
            the ranks of one group.
        meet: The rendezvous address for elastic training, in which all ranks of this job form one island; see
            `docs/elastic.md`. `engine.decent` is then the `Decentralized` optimizer. Defaults to the environment
            variable `DECENT_OPT_MEET`.
        others: As in DeepSpeed.

    Returns:
        (engine, optimizer, training_dataloader, lr_scheduler), as DeepSpeed. With any method, the engine has
        `engine.decent.monitor`, `engine.consensus_()` and `with engine.averaged():`.

    Raises:
        ConfigError, Disagreement: If an option in the block is unknown or invalid, which is detected before any process
            group is created, or if a DeepSpeed setting is not supported.
    """
    given = dict(locals())
    address = given.pop("meet") or os.environ.get(VARIABLE)
    import deepspeed

    DEEPSPEED.check()
    settings = settings_of(config if config is not None else config_params, args)
    if settings is None or not (address or _has_options(settings)):
        return deepspeed.initialize(**given)
    with raise_on_all_ranks():
        if address and BLOCKS in settings:
            raise ConfigError(f"{BLOCKS} must be unset with meet, got {settings[BLOCKS]!r}.")
        options = _options(None, settings, "cpd" if address else "allreduce")
    if address:
        return island.initialize(given, settings, options, address)
    with raise_on_all_ranks():
        check_plain_optimizer(optimizer)
        is_kept = call_keeps_layout(given, options)
        if not is_kept:
            check_call(given, options)
    init_distributed(distributed_port=distributed_port, dist_init_required=dist_init_required)
    with raise_on_all_ranks() as fingerprint:  # ranks that differ in these would wait in different collectives
        fingerprint["zero_optimization.stage"] = str(stage_of(settings))
        fingerprint.update(setup_fingerprint(options))
        fingerprint["layout"] = "the script's own" if is_kept else "replicas"
    if is_kept:
        skip_equal_broadcasts()
        engine, basic, _, scheduler = deepspeed.initialize(**given)
    else:
        engine, basic, _, scheduler = initialize_by_host(options, attach=False, **given)
    attach_engine(engine, options)
    return engine, basic, engine.training_dataloader, scheduler


def attach(engine: Any, config: Source = None) -> Any:
    """Attach decent-opt to an engine that was created elsewhere, such as by Accelerate or the Trainer. Collective.

    Args:
        engine: A DeepSpeed engine before its first step. It keeps its sharding and model parallelism, so local steps
            need stage 0 or an `mpu` from `shard_groups`.
        config: Options that override those of the block in the engine's DeepSpeed config. Without any options, the
            engine is left unchanged.

    Returns:
        The same engine.

    Raises:
        ConfigError, Disagreement: As in `initialize`.
    """
    settings = settings_of_engine(engine)
    if config is None and not _has_options(settings):
        return engine
    with nullcontext() if hasattr(engine, "decent") else raise_on_all_ranks():
        options = _options(config, settings)
    attach_engine(engine, options)
    return engine


def shard_groups(size: int | Literal["host"] | None = None) -> ShardGroups:
    """Create groups of `size` consecutive ranks that each hold one replica. Collective over all ranks.

    If `size` is None or "host", the ranks of each host form a group. With `shard_group_size` or local steps,
    `initialize` forms the groups itself. Call this first to build a model under `deepspeed.zero.Init` without sending
    it between hosts:

        groups = shard_groups(8)
        with deepspeed.zero.Init(data_parallel_group=groups.intra_node, config_dict_or_path=config):
            model = ...
        engine, *_ = initialize(model=model, mpu=groups, config=config, ...)

    Raises:
        ConfigError: If the world size is not a multiple of `size`.
    """
    return form_shard_groups(size)


def _has_options(settings: dict[str, Any]) -> bool:
    return has_block(settings) or bool(process_layers())


def _options(config: Source, settings: dict[str, Any], default: str = "allreduce") -> DecentConfig:
    """Merge the block with the other sources."""
    if not isinstance(block := settings.get(BLOCK, {}), (dict, str)) and config is None:
        raise ConfigError(f"{BLOCK} must be a method's name or a mapping of options, got {block!r}.")
    return merge(with_block(config, settings), default=default)
