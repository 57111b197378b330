"""Distributed initialization for DeepSpeed: fast startup on CPUs, and ZeRO shard groups."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Any
from weakref import WeakSet

import torch.distributed as dist
from torch import nn

from decent_opt.communication import Hosts
from decent_opt.integrations._internal.deepspeed.private_api import without_compiling

_shard_groups: WeakSet[dist.ProcessGroup] = WeakSet()


def init_distributed(*args: Any, **kwargs: Any) -> None:
    """Call `deepspeed.init_distributed` without compiling its shared-memory all-reduce on CPUs.

    That all-reduce is meant for tensor-parallel inference. Building it requires a compiler and takes about 4 minutes,
    during which nothing is printed. `initialize` calls this function if the config has a decent-opt block. If another
    library builds the engine, call it beforehand. It does nothing if DeepSpeed is already initialized.

    Args:
        args, kwargs: passed to `deepspeed.init_distributed`. The backend defaults to that of the accelerator.
    """
    import deepspeed
    from deepspeed.accelerator import get_accelerator

    if not args and "dist_backend" not in kwargs:
        kwargs["dist_backend"] = get_accelerator().communication_backend_name()
    if get_accelerator().device_name() != "cpu":
        deepspeed.init_distributed(*args, **kwargs)
        return
    with without_compiling("deepspeed_shm_comm"):
        deepspeed.init_distributed(*args, **kwargs)


def has_shard_groups(model: object = None) -> bool:
    """Return whether `zero.Init` has sharded this model within `ShardGroups`, or any engine was built with them.

    DeepSpeed uses an engine's groups for all later engines too.
    """
    if isinstance(getattr(sys.modules.get("deepspeed.utils.groups"), "mpu", None), ShardGroups):
        return True
    parameters: Iterable[Any] = model.parameters() if isinstance(model, nn.Module) else ()
    return any(hasattr(p, "ds_process_group") and p.ds_process_group in _shard_groups for p in parameters)


class ShardGroups:
    """A DeepSpeed `mpu` that restricts ZeRO to groups of consecutive ranks.

    Parameters and optimizer state are sharded only within a group.

    Attributes:
        intra_node: the process group of the ranks that together hold this rank's replica.
        inter_node: the process group of the ranks that hold the same shard, one from each shard group.
    """

    def __init__(self, hosts: Hosts) -> None:
        self.intra_node = hosts.intra_node
        self.inter_node = hosts.inter_node
        _shard_groups.add(self.intra_node)
        # Each rank forms its own model-parallel group.
        self._model_parallel_group: Any = dist.new_group([dist.get_rank()], use_local_synchronization=True)

    def get_data_parallel_group(self) -> dist.ProcessGroup:
        return self.intra_node

    def get_data_parallel_rank(self) -> int:
        return dist.get_rank(self.get_data_parallel_group())

    def get_data_parallel_world_size(self) -> int:
        return dist.get_world_size(self.get_data_parallel_group())

    def get_sequence_data_parallel_group(self) -> dist.ProcessGroup:
        return self.intra_node

    def get_model_parallel_group(self) -> dist.ProcessGroup:
        return self._model_parallel_group

    def get_model_parallel_rank(self) -> int:
        return 0

    def get_model_parallel_world_size(self) -> int:
        return 1
