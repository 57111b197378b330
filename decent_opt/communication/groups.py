"""Create our own process groups, and destroy them when they are no longer used.

`torch.distributed.new_group` is unsuitable, because it assumes that all ranks of the world take part. It names a group
after its ranks and the number of groups that the calling rank is in. Members that are in different numbers of groups
then wait for each other under different names, and a second group of the same ranks finds the addresses of the first.
If the world is bound to a device, NCCL also splits the world's communicator, which needs every rank. Here only the
members create a group, under a name that is unique to them.

A group holds threads and open files until it is destroyed. Closing a transport destroys its group immediately. A
transport that is dropped without `close()` cannot do that: the garbage collector runs at a different time on each rank,
in any thread, and also in forked processes, which must not touch the group, while NCCL destroys a group only when all
its ranks do. The drop is therefore recorded, and the next transport of the same ranks, whose construction is
collective, destroys the groups that all of them have dropped. Optimizers, trainers and models are in reference cycles,
which only the collector frees, so it is run explicitly when there are many groups.
"""

from __future__ import annotations

import gc
import hashlib
import json
import logging
import os
import time
import uuid
import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, NamedTuple

import torch.distributed as dist
from torch.distributed import distributed_c10d as torch_groups

from decent_opt._version import __version__
from decent_opt.communication.hosts import host_name, ranks_by_name
from decent_opt.communication.keepalive import keep_connections_alive
from decent_opt.communication.lanes import connecting_lanes
from decent_opt.communication.nccl_channels import set_channels_per_peer
from decent_opt.communication.network_interface import (
    default_variable,
    loopback_identity,
    note_peers,
    rendezvous_address,
    share_loopback,
    told_to_gloo,
)
from decent_opt.communication.stalls import note_hosts
from decent_opt.communication.transfer_sizes import connections
from decent_opt.communication.transport import Transport
from decent_opt.errors import Disagreement, PeerLost

logger = logging.getLogger(__name__)

GROUP_DESCRIPTION = "decent_opt"

PATIENCE = 300.0  # seconds to wait for a late member, which may still be loading its data
# NCCL allocates 12 MiB per channel for every peer of a send or receive, and occupies one SM per channel while it waits.
# Its default on NVSwitch is 32 channels, or 2.8 GB for seven peers. The variable NCCL_MAX_CTAS overrides this limit.
NCCL_CHANNELS = 4
# Collectives have one peer per channel. Those inside a host move the whole model, and need more SMs to fill NVLink.
HOST_CHANNELS = 16
_NCCL_BACKENDS = ("nccl", "nccl2", "nccl-lazy", "nccl-legacy")
# Groups in which a call has failed.
broken: weakref.WeakSet[dist.ProcessGroup] = weakref.WeakSet()
details_of: weakref.WeakKeyDictionary[dist.ProcessGroup, Details] = weakref.WeakKeyDictionary()
# Groups whose owner was dropped. Weak references, so that the groups of a world that was destroyed are not kept.
_dropped: list[weakref.ref[dist.ProcessGroup]] = []
_MAX_POLL_SECONDS = 0.1
_MANY = 4  # collect garbage when more than this many groups were added since the last collection


class Details(NamedTuple):
    """The ranks of each host in a group, its further gloo connections, a shared random id, and its round trip."""

    hosts: list[list[int]]
    lanes: list[dist.ProcessGroup]
    session: str
    round_trip: float


def new_group(
    process_group: dist.ProcessGroup | None,
    timeout: float,
    members: Sequence[int] | None = None,
    *,
    cpu_only: bool = False,
    channels: int = NCCL_CHANNELS,
) -> dist.ProcessGroup:
    """Create a group with the same ranks, in the same order, as another. This is collective over those ranks.

    The new group has the other's backends, plus gloo for CPU tensors if the other has only NCCL.

    Args:
        process_group: The group to copy, or None for the world.
        timeout: Seconds to wait for a member, here and in the group's calls until `set_time_limit`. It is raised to at
            least `PATIENCE`.
        members: The global ranks to use instead of all ranks of `process_group`.
        cpu_only: Whether the group carries only objects and CPU tensors, and needs no NCCL communicator. From torch
            2.15, one is connected even if it is never used, which takes time and GPU memory outside torch's cache.
        channels: The most thread blocks that NCCL may use.

    Raises:
        PeerLost: If a member does not arrive in time.
        Disagreement: If a member has another version of decent-opt.
    """
    members = global_ranks(process_group) if members is None else list(members)
    place = members.index(dist.get_rank())
    store = torch_groups._get_default_store()
    address = rendezvous_address()
    own = {"address": address, "cpu_only": cpu_only, "host": host_name(), "version": __version__}
    own |= {"loopback": loopback_identity(), "round_trip": keep_connections_alive(store)}
    own |= {"local_ranks": os.environ.get("LOCAL_WORLD_SIZE", ""), "session": uuid.uuid4().hex[:12]}
    name, notes = _meet(store, members, place, patience(timeout), own)
    _check_versions(members, notes)
    note_hosts({rank: note["host"] for rank, note in zip(members, notes, strict=True)})
    note_peers(note["address"] for note in notes if note["address"] != address)
    # Ranks with different options may arrive from different callers. They must still connect, to report the mismatch.
    backends = _backends(process_group, all(note["cpu_only"] for note in notes))
    limit = timedelta(seconds=patience(timeout))
    arguments: dict[str, Any] = {"timeout": limit, "group_desc": GROUP_DESCRIPTION}
    if torch_groups.BackendConfig(backends).get_device_backend_map().get("cuda") in _NCCL_BACKENDS:
        arguments |= _nccl_arguments(process_group, limit, channels, len(members))
    is_local = share_loopback(note.get("loopback", "") for note in notes)
    hosts = list(ranks_by_name([note["host"] for note in notes]).values())
    launched = [int(note["local_ranks"]) for note in notes if note["local_ranks"].isdecimal()]
    sizes = [
        *map(len, hosts),
        min(launched, default=1),
    ]  # Of unequal hosts, only as many ranks send as the smallest has.
    round_trip = 0.0 if is_local else max(note["round_trip"] for note in notes)
    more = connections(round_trip, max(sizes), len(members)) - 1
    make: Any = torch_groups._new_process_group_helper
    # gloo would read its peers' addresses one by one, in three round trips each. With this variable it waits with the
    # store's timeout, which is enough because all members have arrived.
    with (
        _unbound(),
        told_to_gloo(is_local),
        default_variable("GLOO_ENABLE_STORE_V2_API", "1"),
        connecting_lanes(more, dist.PrefixStore(name, store), place, len(members), limit) as lanes,
    ):
        group, _ = make(len(members), place, members, backends, store, name, **arguments)
    torch_groups._world.pg_group_ranks[group] = {rank: place for place, rank in enumerate(members)}
    keep_connections_alive(store)  # again, now that all members have announced their hosts
    details_of[group] = Details(hosts, lanes, notes[0]["session"], round_trip)
    return group


def global_ranks(process_group: dist.ProcessGroup | None) -> list[int]:
    """Return the global ranks of a group. None is the world, which early pre-releases of torch 2.8 do not accept."""
    return dist.get_process_group_ranks(process_group or dist.group.WORLD)


def patience(timeout: float) -> float:
    """Return the timeout that applies while a group is being created."""
    return max(timeout, PATIENCE)


def set_time_limit(group: dist.ProcessGroup, seconds: float) -> None:
    """Set this rank's timeout for subsequent calls on a group."""
    limit = timedelta(seconds=seconds)
    try:
        if hasattr(group, "set_timeout"):
            group.set_timeout(limit)
        else:  # In torch 2.8, this changes only NCCL. The collectives of gloo keep their first timeout.
            torch_groups._set_pg_timeout(limit, group)
    except RuntimeError as error:  # Only some backends implement it, gloo and NCCL among them.
        logger.warning("The timeout of a process group could not be set to %g s and is unchanged: %s", seconds, error)


def end_group(group: dist.ProcessGroup, at_once: bool) -> None:
    """Destroy a group if its world still exists. Pass `at_once` after a peer loss, or NCCL would wait forever."""
    details_of[group].lanes.clear()
    if group in torch_groups._world.pg_map:
        (torch_groups._abort_process_group if at_once else dist.destroy_process_group)(group)


def _check_versions(members: Sequence[int], notes: Sequence[dict[str, Any]]) -> None:
    """Raise before the group exists, because even the first messages on it may differ between versions."""
    for rank, note in zip(members, notes, strict=True):
        if (version := note.get("version", "another")) != __version__:
            raise Disagreement(
                f"All ranks must have the same version of decent-opt, got {__version__} on rank {dist.get_rank()} and "
                f"{version} on rank {rank}."
            )


def _meet(store: dist.Store, members: Sequence[int], place: int, seconds: float, note: object) -> tuple[str, list[Any]]:
    """Wait for all members, and return a group name that they have not used before and each member's note."""
    digest = hashlib.sha256(repr(members).encode()).hexdigest()[:16]
    # The store counts arrivals. All n members leave together, so every n-th arrival starts a new rendezvous, whose
    # number is the same on all of them regardless of what each did before.
    visit = dist.PrefixStore(f"decent_opt {digest}", store).add("visits", 1) - 1
    name = f"decent_opt {digest} {visit // len(members)}"
    here = dist.PrefixStore(name, store)
    here.set(f"rank {place}", json.dumps(note))
    if is_last := visit % len(members) == len(members) - 1:
        here.set("all", "")
    # `wait` would lock the store's connection, which the warning about this wait needs.
    began = time.monotonic()
    while not (is_last or here.check(["all"])):
        waited = time.monotonic() - began
        if waited > seconds and (missing := [p for p in range(len(members)) if not here.check([f"rank {p}"])]):
            raise PeerLost(
                f"rank {place}: rank {', '.join(map(str, missing))} did not arrive within {seconds:g} s to construct "
                "the optimizer or make another collective call",
                rank=missing[0] if len(missing) == 1 else None,
                round=-1,
            )
        if waited > seconds:  # All have arrived, but the last one has not said so.
            break
        time.sleep(min(_MAX_POLL_SECONDS, waited / 10))
    return name, [json.loads(text) for text in here.multi_get([f"rank {place}" for place in range(len(members))])]


def _backends(process_group: dist.ProcessGroup | None, cpu_only: bool) -> str:
    """Return the backends of a group, plus gloo if it has none for the CPU, or only the one for the CPU."""
    backend = dist.get_backend(process_group)
    by_device = torch_groups.BackendConfig(dist.Backend(backend)).get_device_backend_map()
    if cpu_only:
        return dist.Backend(by_device.get("cpu", "gloo"))
    if "cpu" in by_device:
        return dist.Backend(backend)
    return dist.Backend(",".join(["cpu:gloo", *(f"{device}:{name}" for device, name in by_device.items())]))


def _nccl_arguments(
    process_group: dist.ProcessGroup | None, limit: timedelta, channels: int, ranks: int
) -> dict[str, Any]:
    """Return the arguments that limit the memory of a new NCCL communicator and select its device."""
    options: Any = dist.ProcessGroupNCCL.Options()
    options.config.max_ctas = channels
    set_channels_per_peer(options.config, ranks)
    options._timeout = limit  # torch warns if it differs from the group's
    # NCCL2 connects at once, and would guess the device from the rank. Earlier backends connect at the first use on
    # that tensor's device, and naming one would make them connect communicators that are never used.
    parent: Any = process_group or dist.group.WORLD
    device = parent.bound_device_id if hasattr(dist, "ProcessGroupNCCL2") else None
    return {"backend_options": options, "device_id": device}


@contextmanager
def _unbound() -> Iterator[None]:
    """Give groups created inside the context their own communicators instead of splitting the world's."""
    world: Any = dist.group.WORLD
    device, world.bound_device_id = world.bound_device_id, None
    try:
        yield
    finally:
        world.bound_device_id = device


class _Count:
    after_collection = 1


def note_drop(owner: object, group: dist.ProcessGroup) -> weakref.finalize[..., Any]:
    """Record the group as dropped when its owner is garbage collected. On closing, call the result's `detach()`."""
    noting = weakref.finalize(owner, _dropped.append, weakref.ref(group))
    noting.atexit = False
    return noting


def end_dropped_groups(transport: Transport, group: dist.ProcessGroup) -> None:
    """Destroy the groups of this transport's ranks that all of them have dropped. Collective."""
    existing = torch_groups._world.pg_map
    if collects := len(existing) > _Count.after_collection + _MANY:
        gc.collect()
    members = _ranks_of(group)
    own = {str(g.group_name): (note, g) for note in _dropped if (g := note()) and _ranks_of(g) == members}
    answers = transport.gather([name for name, (_, g) in own.items() if g not in broken])
    for name in sorted(set(answers[0]).intersection(*answers)):
        note, dropped = own[name]
        _dropped.remove(note)
        end_group(dropped, at_once=False)
    _Count.after_collection = len(existing) if collects else min(len(existing), _Count.after_collection)


def _ranks_of(group: dist.ProcessGroup) -> list[int] | None:
    """Return the global ranks of a group, or None if it was destroyed."""
    ranks = torch_groups._world.pg_group_ranks.get(group)
    return None if ranks is None else list(ranks)
