"""Collectives, shard groups and timeouts that all integrations share. A shard group holds one replica."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh

from decent_opt.communication import Transport, agreement, connect, control, time_limit
from decent_opt.communication.groups import set_time_limit
from decent_opt.communication.hosts import find_hosts
from decent_opt.config import DecentConfig
from decent_opt.errors import ConfigError


class DistributedProxy:
    """Stands in for `torch.distributed` in one of a framework's modules, with some functions replaced.

    Args:
        base: Provides all other attributes. It may be another proxy.
    """

    def __init__(self, base: object = dist, /, **functions: Callable[..., object]) -> None:
        self._base = base
        vars(self).update(functions)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._base, name)


def connected(process_group: dist.ProcessGroup | None = None, *, cpu_only: bool = False) -> closing[Transport]:
    """Connect the ranks of a process group for the duration of a `with` block, like `connect`. Collective."""
    # A rank may be busy for up to the framework's timeout.
    return closing(connect(process_group, time_limit() if dist.is_initialized() else None, cpu_only=cpu_only))


@contextmanager
def raise_on_all_ranks() -> Iterator[dict[str, str]]:
    """Raise on every rank if the block fails on any rank or the fingerprints differ between ranks.

    Before `torch.distributed` is initialized, errors are only raised locally.

    Yields:
        The fingerprint, a dict to fill with values that must be equal on all ranks.
    """
    if not dist.is_initialized():
        yield {}
        return
    with agreement(control()) as fingerprint:
        yield fingerprint


def all_gather_object[Item](item: Item) -> list[Item]:
    """All-gather one object from every rank. Collective."""
    return control().gather(item)


def ranks_of(group: dist.ProcessGroup) -> tuple[int, ...]:
    """Return the global ranks of a group, as a key that is equal for all groups of the same ranks."""
    return tuple(dist.get_process_group_ranks(group))


def group_size(config: DecentConfig) -> int | None:
    """Return the number of ranks in a shard group, or None if the groups are the detected hosts."""
    return next((size for size in (config.shard_group_size, config.host_size) if isinstance(size, int)), None)


def shard_ranks(size: int | None) -> list[list[int]]:
    """Return the ranks of each shard group: `size` consecutive ones, or a host's if it is None. Collective.

    Raises:
        ConfigError, Disagreement: on every rank, if the ranks cannot be divided into such groups.
    """
    world = dist.get_world_size()
    transport = control()
    with agreement(transport) as fingerprint:
        fingerprint["shard_group_size"] = str(size)
        if size is not None and world % size:
            raise ConfigError(f"shard_group_size must be a divisor of the {world} ranks, got {size}.")
    hosts = find_hosts(transport, size)
    sizes = [len(ranks) for ranks in hosts]
    if len(set(sizes)) > 1:
        raise ConfigError(
            f"All hosts must have the same number of ranks to form shard groups, got {sizes}. Set shard_group_size."
        )
    return hosts


def mesh_of_shard_groups(device_type: str, groups: list[list[int]], names: tuple[str, str]) -> DeviceMesh:
    """Return a mesh with one row per shard group, whose process groups have the default group's timeout. Collective.

    They replace the default group for FSDP2, and would otherwise get the backend's timeout of 10 or 30 minutes.
    """
    mesh = DeviceMesh(device_type, groups, mesh_dim_names=names)
    if (limit := time_limit()) is not None:
        for group in mesh.get_all_groups():
            set_time_limit(group, limit)
    return mesh


def add_memory_advice(error: torch.OutOfMemoryError, shards: int, world: int | None = None) -> None:
    """Append to the error how to shard over more than `shards` ranks, unless those are all ranks.

    The error keeps its type and the start of its message, by which Accelerate's batch size search recognizes it.
    """
    world = world or dist.get_world_size()
    if shards < world and "shard_group_size" not in str(error):
        larger = next(size for size in range(2 * shards, world + 1, shards) if world % size == 0)
        error.args = (
            f"{error}\ndecent-opt shards the model over {shards} of the {world} ranks, so each rank holds "
            f"{world // shards} times as much of it as without decent-opt. If it does not fit, set shard_group_size "
            f"to a larger number of ranks, such as {larger}, or offload to the CPU. The default of `decent-opt run` "
            "needs no more GPU memory for the model than the plain script.",
        )
