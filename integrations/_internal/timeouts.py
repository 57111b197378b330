"""Use a framework's process group timeout when waiting for peers."""

from __future__ import annotations

import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh

from decent_opt.communication import DistributedTransport, time_limit
from decent_opt.communication.groups import set_time_limit
from decent_opt.worker.worker import Worker


def wait_as_long_as(process_group: dist.ProcessGroup | None, rounds: Worker) -> None:
    """Apply the timeout of a framework's process group to a worker, unless the user set `timeout`.

    The Trainer, Accelerate and DeepSpeed configure that group from `ddp_timeout`, `InitProcessGroupKwargs` and
    `DEEPSPEED_TIMEOUT`. With `on_peer_loss="continue"` the worker keeps its own timeout, because it determines when
    the remaining workers continue without a peer.

    Args:
        process_group: the framework's process group, or None for the default group.
        rounds: the worker whose transports get the timeout.
    """
    config = rounds.config
    if "timeout" in config.model_fields_set or config.on_peer_loss == "continue":
        return
    for transport in rounds.transports:
        if isinstance(transport, DistributedTransport) and (limit := time_limit(process_group)) is not None:
            transport.wait_up_to(limit)


def mesh_of_shard_groups(device_type: str, groups: list[list[int]], names: tuple[str, str]) -> DeviceMesh:
    """Return a mesh with one row per shard group, whose process groups have the default group's timeout. Collective.

    They replace the default group for FSDP2, and would otherwise get the backend's timeout of 10 or 30 minutes.
    """
    mesh = DeviceMesh(device_type, groups, mesh_dim_names=names)
    if (limit := time_limit()) is not None:
        for group in mesh.get_all_groups():
            set_time_limit(group, limit)
    return mesh
