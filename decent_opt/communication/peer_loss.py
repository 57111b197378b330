"""Recovery from a lost peer: finding the surviving ranks and connecting them in a new group.

`RollCall` finds the survivors without the failed process group. Every rank runs its own store from the start, because
the rank that hosts torch's store may die too. After a loss, all ranks register in the store of the lowest reachable
rank. That rank, the leader, finalizes the list of survivors, and all ranks read it.

`SurvivorsTransport` connects the survivors through a gloo group that is not registered with torch, because torch
creates groups through the store of rank 0, which may be the rank that died.
"""

from __future__ import annotations

import json
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from datetime import timedelta
from functools import partial
from typing import cast

import torch.distributed as dist
from torch import Tensor

from decent_opt.communication.distributed import DistributedTransport, session_in
from decent_opt.communication.message_thread import MessageThread
from decent_opt.communication.network_interface import first_machine, reachable_address, serve_store, told_to_gloo
from decent_opt.communication.stalls import Watcher
from decent_opt.communication.transport import Transport, ring_all_reduce_bytes
from decent_opt.communication.watchdog import StatusBoard
from decent_opt.errors import PeerLost

LINGER = 0.5  # seconds to wait for the last rank once all the others have registered
_REGISTRATION_TIMEOUTS = 1.5  # how long the list stays open, in timeouts; non-neighbors notice a loss late
_MAX_CONNECT_SECONDS = 2.0  # upper limit for connecting to a store, whose process may be suspended
_POLL_SECONDS = 0.02  # interval at which the leader checks for registrations


class RollCall:
    """This rank's store and the addresses of all ranks' stores. Construction is a collective operation.

    Args:
        transport: the connection to all ranks.
        timeout: seconds after which waiting for a peer fails. Ranks that are not neighbors of the lost rank notice the
            loss late, so the list is finalized after 1.5 times the timeout, or shortly after all ranks but one have
            registered.
    """

    def __init__(self, transport: Transport, timeout: float) -> None:
        self.rank = transport.rank
        self.timeout = timeout
        self.generation = 0
        self.reach = min(_MAX_CONNECT_SECONDS, timeout / 4)  # connection timeout in seconds
        address = reachable_address(transport)
        self.store = serve_store(address)
        self._probed = socket.create_server((address, 0))
        threading.Thread(target=self._answer_probes, name="decent_opt roll call", daemon=True).start()
        gathered = transport.gather((address, self.store.port, self._probed.getsockname()[1]))
        self.addresses = dict(enumerate(gathered))
        self.members = sorted(self.addresses)

    def survivors(self, error: PeerLost) -> tuple[list[int], dist.Store]:
        """Return the original ranks of the survivors, and a store that all of them can reach.

        Raises:
            PeerLost: if this rank is not among the survivors, or if they are not a majority of the previous members.
                Exactly half counts as a majority if it includes the lowest previous member.
        """
        self.generation += 1
        for leader in self.members:
            store = self.store if leader == self.rank else self._connect(leader)
            if store is None:
                continue
            try:
                listed = self._register(dist.PrefixStore(f"{self.generation}", store), leader)
            except RuntimeError:  # the leader has died in the meantime
                continue
            if self.rank not in listed:
                raise PeerLost(
                    f"rank {self.rank}: the other ranks continued without this one", rank=None, round=error.round
                )
            if 2 * len(listed) < len(self.members) or (
                2 * len(listed) == len(self.members) and self.members[0] not in listed
            ):
                raise PeerLost(
                    f"rank {self.rank}: only {len(listed)} of {len(self.members)} ranks are reachable, which is not a "
                    "majority. The others may continue.",
                    rank=error.rank,
                    round=error.round,
                )
            self.members = listed
            return listed, dist.PrefixStore(f"group of {self.generation}", store)
        raise error

    def close(self) -> None:
        """Stop answering other ranks."""
        with suppress(OSError):
            self._probed.shutdown(socket.SHUT_RDWR)
        self._probed.close()
        vars(self).pop("store", None)  # stop the store's server now instead of at garbage collection

    def _answer_probes(self) -> None:
        with suppress(OSError):  # raised once the socket is closed
            while True:
                caller, _ = self._probed.accept()
                with closing(caller), suppress(OSError):
                    caller.sendall(b"here")

    def _connect(self, leader: int) -> dist.Store | None:
        host, port, probe_port = self.addresses[leader]
        try:
            # Probe with a plain socket first. A store client would keep retrying a closed port, and would hang on a
            # suspended process. The probe fails immediately in the first case and times out in the second.
            with closing(socket.create_connection((host, probe_port), timeout=self.reach)) as probe:
                if not probe.recv(4):
                    return None
            limit = timedelta(seconds=self.reach)
            return dist.TCPStore(host, port, is_master=False, wait_for_workers=False, timeout=limit)
        except (OSError, RuntimeError):
            return None

    def _register(self, store: dist.Store, leader: int) -> list[int]:
        """Register in the leader's store and return the final list of survivors."""
        store.set(str(self.rank), "here")
        if leader == self.rank:
            store.set("list", json.dumps(self._collect_survivors(store)))
        store.wait(["list"], timedelta(seconds=2 * self.timeout + self.reach))
        listed: list[int] = json.loads(store.get("list"))
        return listed

    def _collect_survivors(self, store: dist.Store) -> list[int]:
        deadline = time.monotonic() + _REGISTRATION_TIMEOUTS * self.timeout
        while True:
            present = [member for member in self.members if store.check([str(member)])]
            now = time.monotonic()
            if len(present) == len(self.members) or now > deadline:
                return present
            if len(present) == len(self.members) - 1:
                deadline = min(deadline, now + LINGER)
            time.sleep(_POLL_SECONDS)


class SurvivorsTransport(DistributedTransport):
    """A transport between the surviving ranks, which are renumbered from 0.

    Args:
        store: a store that all survivors can reach.
        rank: this worker's rank among the survivors.
        size: the number of survivors.
        timeout, warn_after: see `DistributedTransport`.
        in_world: the global rank that the launcher assigned to each survivor. Defaults to the new ranks.
    """

    def __init__(
        self,
        store: dist.Store,
        rank: int,
        size: int,
        timeout: float,
        warn_after: float = 30.0,
        in_world: Sequence[int] | None = None,
    ) -> None:
        self.timeout = timeout
        self.rank = rank
        self.size = size
        self.in_world = range(size) if in_world is None else in_world
        self._watcher = Watcher(self.in_world[rank], self.in_world, warn_after, store)
        self._hosts = [[member] for member in range(size)]
        self._lanes = []
        self._posted = Counter()
        self.progress = (0, 0)
        self._board = None
        self._group = None
        self.message_thread = MessageThread()
        self.session = session_in(store)
        is_local = first_machine(store) == "127.0.0.1"  # All survivors have reached the leader's store there.
        make = partial(dist.ProcessGroupGloo, store, rank, size, timedelta(seconds=timeout))
        with told_to_gloo(is_local):
            self._group = cast(dist.ProcessGroup, self._guarded(make, None, -1))
        self._board = StatusBoard(dist.PrefixStore("board", store), rank)

    def average_(self, tensors: Sequence[Tensor]) -> int:
        for tensor in tensors:
            self._wait(partial(self.group.allreduce, [tensor]), "an all-reduce")
            tensor.div_(self.size)
        return sum(ring_all_reduce_bytes(t.nbytes, self.size) for t in tensors)

    def broadcast_(self, tensors: Sequence[Tensor], source: int = 0) -> None:
        for tensor in tensors:
            self._wait(partial(self.group.broadcast, tensor, source), "a broadcast")

    def close(self) -> None:
        """Release the group. It is not registered with torch, so dropping the last reference destroys it."""
        self.message_thread.close()
        self._watcher.close()
        self._group = self._board = None

    def _wait(self, start: Callable[[], dist.Work], awaited: str) -> None:
        self._collective(lambda: start().wait(), awaited)
