"""The start of DeepSpeed: without a wait of minutes on CPUs, and in shard groups."""

from __future__ import annotations

from typing import Any

import torch.distributed as dist

from decent_opt.communication import Hosts
from decent_opt.integrations._internal.deepspeed.private_api import without_compiling


def init_distributed(*args: Any, **kwargs: Any) -> None:
    """`deepspeed.init_distributed`, and on CPUs no compilation of its all-reduce through shared memory.

    That all-reduce is for inference with tensor parallelism. To build it takes a compiler and some 4 minutes, in which
    nothing is printed. `initialize` calls this by itself where there is a block of ours; engines that others make find
    DeepSpeed started when it was called before. Where DeepSpeed has been started already nothing happens.

    Args:
        args, kwargs: as of `deepspeed.init_distributed`; the backend is by default that of the accelerator.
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


class ShardGroups:
    """DeepSpeed's `mpu` for ZeRO inside groups of consecutive ranks: parameters and optimizer are shared there only.

    Attributes:
        inside: the ranks of this rank's group, which hold one replica together.
        across: the ranks that hold the same shard, one in each group.
    """

    def __init__(self, hosts: Hosts) -> None:
        self.intra_node, self.inter_node = hosts.intra_node, hosts.inter_node
        # Every rank is a model-parallel group by itself.
        self._alone = dist.new_group([dist.get_rank()], use_local_synchronization=True)

    def get_data_parallel_group(self) -> dist.ProcessGroup:
        return self.intra_node

    def get_data_parallel_rank(self) -> int:
        return dist.get_rank(self.intra_node)

    def get_data_parallel_world_size(self) -> int:
        return dist.get_world_size(self.intra_node)

    def get_model_parallel_group(self) -> dist.ProcessGroup:
        return self._alone

    def get_model_parallel_rank(self) -> int:
        return 0

    def get_model_parallel_world_size(self) -> int:
        return 1
