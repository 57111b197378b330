"""Run an unmodified script that calls `deepspeed.initialize`.

By default a ZeRO engine is built as the script asks, and only its collectives are replaced. An explicit
`shard_group_size` gets one replica per shard group.
"""

from __future__ import annotations

from functools import wraps
from typing import Any

import torch.distributed as dist

from decent_opt._patching import patch
from decent_opt._private_api import DEEPSPEED, PROCESS_GROUPS
from decent_opt._signatures import signature
from decent_opt.config import DecentConfig
from decent_opt.config.merge import merge
from decent_opt.errors import Unsupported
from decent_opt.exchange.attachment import attachment_of
from decent_opt.integrations._internal.deepspeed.attaching import attach_engine
from decent_opt.integrations._internal.deepspeed.block_options import stage_of, with_block
from decent_opt.integrations._internal.deepspeed.broadcasts import skip_equal_broadcasts
from decent_opt.integrations._internal.deepspeed.by_host import (
    call_keeps_layout,
    init_distributed_for,
    initialize_by_host,
    settings_in,
    shard_by_host,
)
from decent_opt.integrations._internal.deepspeed.config_guard import has_block
from decent_opt.integrations._internal.deepspeed.saved_files import keep_averaging
from decent_opt.integrations._internal.fallback import is_left_plain
from decent_opt.integrations._internal.hugging_face.sharding import options_for_shard_groups
from decent_opt.launcher.callers import calling_integration
from decent_opt.launcher.decision import (
    plain_if_unsupported,
    train_plain,
)
from decent_opt.launcher.messages import (
    announce,
    tell_one_shard_group,
    tell_replaced,
)
from decent_opt.launcher.own_loops import needs_identical_replicas
from decent_opt.monitoring.activity import record_active


def patch_deepspeed(deepspeed: Any) -> None:
    """Patch `deepspeed.initialize` and `zero.Init`."""
    shard_by_host(lambda: options_for_shard_groups(merge().for_shards()))
    skip_equal_broadcasts()
    original = deepspeed.initialize

    @wraps(original)
    def initialize(*args: Any, **kwargs: Any) -> Any:
        caller = calling_integration()
        given = signature(original).bind(*args, **kwargs).arguments
        if caller == "decent_opt" or is_left_plain(given.get("model")) or not _is_supported(given):
            return original(*args, **kwargs)
        settings = settings_in(given)
        has_block(settings)  # It reports misspelled blocks.
        block = with_block(None, settings)
        config = merge(block)
        if call_keeps_layout(given, config):
            record_active()
            init_distributed_for(given)
            result = original(*args, **kwargs)
            if caller is None:
                keep_averaging(result[0])
            with plain_if_unsupported(result[0], block):
                _attach_as_sharded(result[0], config, announces=caller is None)
            return result
        if caller:
            return original(*args, **kwargs)
        record_active()  # DeepSpeed steps some optimizers while it builds the engine.
        result = initialize_by_host(config, *args, attach=False, **kwargs)
        engine = result[0]
        keep_averaging(engine)
        if engine.basic_optimizer is not None and config.has_rounds and dist.get_world_size() > 1:
            _require_attached(engine, config)
        elif engine.basic_optimizer is not None:
            with plain_if_unsupported(engine, block):
                attach_engine(engine, config)
                _announce_replicas(engine)
        return result

    patch("deepspeed", initialize=initialize)


def _is_supported(given: dict[str, Any]) -> bool:
    """Check what can be checked before the engine is built, and return False if it must be a plain one."""
    model = given.get("model")
    settings = given["config"] if isinstance(given.get("config"), dict) else {}
    try:
        DEEPSPEED.check()
        settings = settings_in(given)
        stage_of(settings)
        PROCESS_GROUPS.check()
    except Unsupported as error:
        # Without the settings, the file may have a block that chooses a method, which must not be ignored.
        train_plain(type(model).__name__, error, model if settings else None, source=with_block(None, settings))
        return False
    return True


def _attach_as_sharded(engine: Any, config: DecentConfig, announces: bool) -> None:
    """Replace the collectives of an ordinary engine. The Trainer and Accelerate announce their engines themselves."""
    attach_engine(engine, config)
    if announces and engine.basic_optimizer is not None and (attachment := attachment_of(engine)) is not None:
        stage = int(engine.zero_optimization_stage())
        how = f", sharded by ZeRO-{stage}" if stage else " with DeepSpeed"
        announce(attachment, type(engine.module).__name__, how)


def _require_attached(engine: Any, config: DecentConfig) -> None:
    """Raise in a step of the engine or its optimizer, unless the script has called `attach` by then."""
    step = engine.step

    def check(*_: object) -> None:
        if "decent" not in vars(engine):
            raise needs_identical_replicas(config, "deepspeed")

    @wraps(step)
    def checked_step(*args: Any, **kwargs: Any) -> Any:
        check()
        return step(*args, **kwargs)

    engine.step = checked_step
    engine.basic_optimizer.register_step_pre_hook(check)


def _announce_replicas(engine: Any) -> None:
    name = type(engine.module).__name__
    stage = int(engine.zero_optimization_stage())
    replicas = dist.get_world_size() // (engine.seq_dp_world_size if stage else 1)
    if stage and replicas == 1:
        tell_one_shard_group(name, f"ZeRO-{stage}")
    else:
        what = f"ZeRO-{stage} in {replicas} shard groups" if stage else "DeepSpeed"
        tell_replaced(f"{name} with {what}", dist.get_world_size(), [], engine.decent.config)
