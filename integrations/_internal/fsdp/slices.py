"""Verify that the ranks whose shards are averaged hold the same slices of the same parameters."""

from __future__ import annotations

from contextlib import closing

import torch.distributed as dist
from torch import nn
from torch.distributed.tensor import DTensor

from decent_opt.communication import Transport, agreement, connect, time_limit
from decent_opt.integrations._internal.fsdp.groups import fsdp_groups
from decent_opt.replica.ddp_ignored import is_ddp_ignored


def check_same_slices(model: nn.Module, replicas: dist.ProcessGroup, world: Transport) -> None:
    """Raise `Disagreement` on every rank of `world` unless the ranks of `replicas` hold the same slices. Collective."""
    # The outer agreement passes a mismatch on to the ranks that hold the other shards.
    with (
        closing(connect(replicas, time_limit(replicas), cpu_only=True)) as transport,
        agreement(world),
        agreement(transport) as found,
    ):
        found.update({f"slice of {name}": position for name, position in shard_positions(model).items()})


def shard_positions(model: nn.Module) -> dict[str, str]:
    """Describe, by name, where this rank's shard lies in each parameter that has copies in the other replicas."""
    # FSDP2 picks a shard by the rank in its process group, which need not be the coordinate in the mesh.
    shards = {
        id(parameter.sharded_param): getattr(group.mesh_info, "shard_mesh_rank", 0)
        for group in fsdp_groups(model)
        for parameter in group.fsdp_params
    }
    positions = {}
    for name, parameter in model.named_parameters():
        if isinstance(parameter, DTensor) and not is_ddp_ignored(parameter):
            mesh = parameter.device_mesh
            cuts = [
                f"{placement!r} at {mesh.get_local_rank(dimension)} of {mesh.size(dimension)}"
                for dimension, placement in enumerate(parameter.placements)
                if not placement.is_replicate()
            ]
            positions[name] = ", ".join([*cuts, f"shard {shards.get(id(parameter))}"])
    return positions
