"""Ensure that ZeRO shards a model within shard groups, so that the ranks that are averaged hold the same slices."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import blake2b
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from decent_opt._patching import replaced
from decent_opt.communication.groups import global_ranks
from decent_opt.errors import ConfigError, Disagreement
from decent_opt.exchange.loaded import drop_loaded_shards
from decent_opt.integrations._internal.deepspeed.gathered_edits import local_edits
from decent_opt.integrations._internal.deepspeed.init import ShardGroups
from decent_opt.integrations._internal.deepspeed.private_api import partition_again
from decent_opt.integrations._internal.distributed import all_gather_object, raise_on_all_ranks

logger = logging.getLogger(__name__)


@torch.no_grad()
def reshard(model: nn.Module, groups: ShardGroups, settings: dict[str, Any]) -> None:
    """Shard within `groups` the parameters that `zero.Init` has sharded over other ranks. Collective.

    By default `zero.Init` shards over all ranks, which is also what `from_pretrained` of transformers does. Parameters
    are gathered one at a time, so the whole model never has to fit on one rank.
    """
    misplaced = list(_misplaced(model, groups).values())
    if not misplaced:
        return
    if dist.get_rank() == 0:
        logger.warning(
            "zero.Init has sharded the model across shard groups, so it crosses the network once more to be sharded "
            "within each group. To avoid that, pass data_parallel_group=shard_groups().intra_node to zero.Init."
        )
    drop_loaded_shards()
    partition_again(misplaced, groups, settings)


def check_same_slices(engine: Any) -> None:
    """Raise on every rank unless the ranks in each `inter_node` group hold the same slices of the model. Collective."""
    groups: ShardGroups = engine.mpu
    layouts = all_gather_object(_layout(engine))
    with raise_on_all_ranks():
        for name, parameter in _misplaced(engine.module, groups).items():
            raise ConfigError(
                f"Parameters must be sharded over their shard group, ranks {global_ranks(groups.intra_node)}, got "
                f"{name} sharded over ranks {global_ranks(parameter.ds_process_group)}. Build the engine with "
                "decent_opt.integrations.deepspeed.initialize, or pass the group to zero.Init as data_parallel_group."
            )
        for rank in global_ranks(groups.inter_node):
            if layouts[rank] != layouts[engine.global_rank]:
                raise Disagreement(
                    f"Ranks {engine.global_rank} and {rank} must hold the same slices of the same parameters, got "
                    "different ones. Use the same model, parameter groups and ZeRO settings on all hosts."
                )


@contextmanager
def answering_rank(rank: int) -> Iterator[None]:
    """Make `get_rank()` of torch.distributed and of DeepSpeed return `rank` if it is called without a group.

    DeepSpeed and transformers reserve some work for global rank 0 that the first rank of each shard group has to do.
    Its edits of gathered parameters therefore stay within the group.
    """
    get_rank = dist.get_rank
    with local_edits(), replaced(dist, get_rank=lambda group=None: rank if group is None else get_rank(group)):
        yield


def _misplaced(model: nn.Module, groups: ShardGroups) -> dict[str, Any]:
    """Return, by name, the ZeRO 3 parameters that are not sharded over this rank's shard group."""
    wanted = global_ranks(groups.intra_node)
    sharded: dict[str, Any] = {name: p for name, p in model.named_parameters() if hasattr(p, "ds_process_group")}
    return {name: p for name, p in sharded.items() if global_ranks(p.ds_process_group) != wanted}


def _layout(engine: Any) -> str:
    """Return a digest of everything that determines which elements this rank's shards hold."""
    zero = engine.optimizer
    stage = int(engine.zero_optimization_stage())
    names = {id(p): name for name, p in engine.module.named_parameters()}
    held = zero.fp16_groups if stage == 3 else zero.params_in_partition
    parameters = [[(names.get(id(p)), tuple(getattr(p, "ds_shape", p.shape))) for p in group] for group in held]
    offsets = None if stage == 3 else (zero.first_offset, zero.partition_size)
    place = (dist.get_rank(zero.dp_process_group), dist.get_world_size(zero.dp_process_group))
    return blake2b(repr((stage, place, parameters, offsets)).encode(), digest_size=16).hexdigest()
