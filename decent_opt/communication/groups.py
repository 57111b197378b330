"""Our own process groups: how one is made, and how it is given back when nobody needs it any more.

`torch.distributed.new_group` cannot make them, because it assumes that all ranks of the world take part. It names a
group by its ranks and by the number of groups that this rank is in, so members that are in different numbers of groups
wait for each other under different names, and a second group of the same ranks finds the addresses of the first. Where
the world is bound to a device, NCCL also splits the world's communicator, which needs every rank of the world. Here the
members alone make a group, under a name that only they use.

A group has threads and open files until it is destroyed. A transport that is closed destroys its group at once. One
that is dropped without `close()` cannot: the garbage collector runs at another moment on each rank, in any thread, also
in forked processes, which must not touch the group; and NCCL ends a group only when all its ranks do. So the drop is
noted, and the next transport of the same ranks, whose construction is collective, destroys the groups that all of them
have dropped. Optimizers, trainers and models are parts of reference cycles, which only the collector frees, so it is
called when there are many groups.
"""

from __future__ import annotations

import gc
import hashlib
import logging
import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, cast

import torch.distributed as dist
from torch.distributed import distributed_c10d as torch_groups

from decent_opt.communication.network_interface import told_to_gloo
from decent_opt.communication.transport import Transport
from decent_opt.errors import PeerLost

logger = logging.getLogger(__name__)

GROUP_DESCRIPTION = "decent_opt"

PATIENCE = 300.0  # seconds that a member may come later than the others: one may load its data for long
# Groups in which a call has failed.
broken: weakref.WeakSet[dist.ProcessGroup] = weakref.WeakSet()
# Groups whose owner was dropped. Weak references, so that the groups of a world that was destroyed are not kept.
_dropped: list[weakref.ref[dist.ProcessGroup]] = []
_MANY = 4  # more groups than there were after the last collection


def new_group(
    process_group: dist.ProcessGroup | None, timeout: float, members: Sequence[int] | None = None
) -> dist.ProcessGroup:
    """Make a group of the same ranks, in the same order, as another one (None: the world); collective among them.

    It has the backends of that group, and gloo for host memory if that group has only NCCL.

    Args:
        process_group: has the members.
        timeout: seconds that all wait for a member, here and in the group's calls until `set_time_limit`; `PATIENCE`,
            if that is longer.
        members: global ranks to use instead of all those of `process_group`.

    Raises:
        PeerLost: a member did not come.
    """
    members = dist.get_process_group_ranks(process_group) if members is None else list(members)
    place, patience = members.index(dist.get_rank()), max(timeout, PATIENCE)
    name, store = _meet(members, place, patience)
    make: Any = torch_groups._new_process_group_helper
    with _unbound(), told_to_gloo():
        limit = timedelta(seconds=patience)
        backends = _backends(process_group)
        group, _ = make(
            len(members), place, members, backends, store, name, timeout=limit, group_desc=GROUP_DESCRIPTION
        )
    torch_groups._world.pg_group_ranks[group] = {rank: place for place, rank in enumerate(members)}
    return group


def set_time_limit(group: dist.ProcessGroup, seconds: float) -> None:
    """From here on a call waits so long; each rank sets its own limit."""
    try:
        group.set_timeout(timedelta(seconds=seconds))
    except RuntimeError as error:  # Only some backends implement it, gloo and NCCL among them.
        logger.warning("The timeout of a process group could not be set to %g s and is unchanged: %s", seconds, error)


def end_group(group: dist.ProcessGroup, at_once: bool) -> None:
    """Destroy it, unless its world is gone; `at_once` where a member is lost, for which NCCL would wait for ever."""
    if group in torch_groups._world.pg_map:
        (torch_groups._abort_process_group if at_once else dist.destroy_process_group)(group)


def _meet(members: Sequence[int], place: int, patience: float) -> tuple[str, dist.Store]:
    """Wait until all of these ranks are here; return a name that they have never used before, and the world's store."""
    store = torch_groups._get_default_store()
    digest = hashlib.sha256(repr(members).encode()).hexdigest()[:16]
    # The store counts the visits. All ranks leave together, so every n-th visit begins another meeting, and its number
    # is the same on all, whatever each has done before.
    visit = dist.PrefixStore(f"decent_opt {digest}", store).add("visits", 1) - 1
    name = f"decent_opt {digest} {visit // len(members)}"
    here = dist.PrefixStore(name, store)
    here.set(f"rank {place}", "")
    if visit % len(members) == len(members) - 1:
        here.set("all", "")
    try:
        here.wait(["all"], timedelta(seconds=patience))
    except RuntimeError as error:
        missing = [place for place in range(len(members)) if not here.check([f"rank {place}"])]
        raise PeerLost(
            f"rank {place}: rank {', '.join(map(str, missing))} did not arrive within {patience:g} s to construct the "
            "optimizer or make another collective call",
            rank=missing[0] if len(missing) == 1 else None,
            round=-1,
        ) from error
    return name, store


def _backends(process_group: dist.ProcessGroup | None) -> dist.Backend:
    """Return the backends of a group, and gloo for host memory if it has none for that."""
    backend = dist.get_backend(process_group)
    by_device = torch_groups.BackendConfig(dist.Backend(backend)).get_device_backend_map()
    if "cpu" in by_device:
        return dist.Backend(backend)
    return dist.Backend(",".join(["cpu:gloo", *(f"{device}:{name}" for device, name in by_device.items())]))


@contextmanager
def _unbound() -> Iterator[None]:
    """Inside the block new groups get communicators of their own; none is split off the world's."""
    world: Any = dist.group.WORLD
    device, world.bound_device_id = world.bound_device_id, None
    try:
        yield
    finally:
        world.bound_device_id = device


class _Count:
    after_collection = 1


def note_drop(owner: object, group: dist.ProcessGroup) -> weakref.finalize[..., Any]:
    """Note the group when its owner is garbage collected; an owner that is closed calls `detach()` on the result."""
    noting = weakref.finalize(owner, _dropped.append, weakref.ref(group))
    noting.atexit = False
    return noting


def end_dropped_groups(transport: Transport, group: dist.ProcessGroup) -> None:
    """Destroy those groups of this transport's ranks that all of them have dropped; collective."""
    existing = torch_groups._world.pg_map
    if collects := len(existing) > _Count.after_collection + _MANY:
        gc.collect()
    members = _ranks_of(group)
    own = {str(g.group_name): (note, g) for note in _dropped if (g := note()) and _ranks_of(g) == members}
    answers = cast("list[list[str]]", transport.gather([name for name, (_, g) in own.items() if g not in broken]))
    for name in sorted(set(answers[0]).intersection(*answers)):
        note, dropped = own[name]
        _dropped.remove(note)
        end_group(dropped, at_once=False)
    _Count.after_collection = len(existing) if collects else min(len(existing), _Count.after_collection)


def _ranks_of(group: dist.ProcessGroup) -> list[int] | None:
    """Its members; None if it was destroyed."""
    ranks = torch_groups._world.pg_group_ranks.get(group)
    return None if ranks is None else list(ranks)
