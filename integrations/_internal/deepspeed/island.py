"""Run the ranks of a DeepSpeed engine as one island in elastic training.

DeepSpeed averages gradients within the island as usual, and the optimizer communicates with the other islands. This
requires ZeRO stage 0 and float32, where DeepSpeed steps the given optimizer directly on the model's parameters.
"""

from __future__ import annotations

from typing import Any

import torch

from decent_opt import islands
from decent_opt.communication import LoopbackTransport
from decent_opt.config import DecentConfig
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.deepspeed.block_options import stage_of
from decent_opt.integrations._internal.deepspeed.checks import check_settings
from decent_opt.integrations._internal.deepspeed.init import init_distributed
from decent_opt.integrations._internal.distributed import raise_on_all_ranks
from decent_opt.islands.rendezvous import check as check_island
from decent_opt.optim import Decentralized


def initialize(given: dict[str, Any], settings: dict[str, Any], config: DecentConfig, address: str) -> tuple[Any, ...]:
    """Call `deepspeed.initialize` with the arguments in `given`, then join or start the run at `address`.

    Raises:
        ConfigError: on every rank, if a setting is not supported in an island or the run rejects this island.
    """
    import deepspeed

    with raise_on_all_ranks():
        _check(given, settings)
        check_settings(settings, given["model"], given["optimizer"], config)
        check_island(address, config, several=True)
    init_distributed(distributed_port=given["distributed_port"], dist_init_required=given["dist_init_required"])
    optimizer = Decentralized(given["optimizer"], model=given["model"], config=config, transport=LoopbackTransport())
    engine, _, _, scheduler = deepspeed.initialize(**given | {"optimizer": optimizer})
    engine.decent = islands.decentralize_copies(engine.module, optimizer, address)
    for name in ("consensus_", "averaged", "consensus_distance"):
        setattr(engine, name, getattr(optimizer, name))
    return engine, optimizer, None, scheduler


def _check(given: dict[str, Any], settings: dict[str, Any]) -> None:
    if stage := stage_of(settings):
        raise ConfigError(
            f"zero_optimization.stage must be 0 with meet, got {stage}. For a sharded model, use FSDP2 with "
            "decent_opt.integrations.fsdp."
        )
    for name in ("fp16", "bf16"):
        if settings.get(name, {}).get("enabled"):
            raise ConfigError(f"{name} must be disabled with meet. Use torch_autocast for 16-bit computation.")
    if not isinstance(given["optimizer"], torch.optim.Optimizer):
        raise ConfigError(
            "optimizer must be a torch optimizer passed as an argument with meet, got "
            f"{type(given['optimizer']).__name__}."
        )
    if given["training_data"] is not None:
        raise ConfigError(
            "training_data must be None with meet, because each island has its own samples. Build a data loader with "
            "decent_opt.islands.shard(engine.decent)."
        )
