"""A transport over torch.distributed, with one process per rank.

It creates its own process group for two reasons: to control the timeout (torch's default is 30 minutes), and to keep
the calls that the program makes on its own groups from interleaving with our messages.
"""

from __future__ import annotations

import re
import time
import uuid
import weakref
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from decent_opt._private_api import PROCESS_GROUPS
from decent_opt.communication.gather import gather_by_host
from decent_opt.communication.groups import (
    NCCL_CHANNELS,
    broken,
    details_of,
    end_dropped_groups,
    end_group,
    global_ranks,
    new_group,
    note_drop,
    patience,
    set_time_limit,
)
from decent_opt.communication.message_thread import MessageThread
from decent_opt.communication.stalls import Wait, Watcher, follow, locate
from decent_opt.communication.transfer_sizes import LONG_ROUND_TRIP
from decent_opt.communication.transport import DEFAULT_TIMEOUT, Traffic, ring_all_reduce_bytes
from decent_opt.communication.watchdog import RankStatus, StatusBoard, alarm, set_alarm
from decent_opt.errors import ConfigError, DecentError, PeerLost

# torch 2.13 has renamed them.
all_gather_single = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor
reduce_scatter_single = getattr(dist, "reduce_scatter_single", None) or dist.reduce_scatter_tensor
_CONTROL = "control messages, as at start-up or in a checkpoint"
_GATHER_TAG = 1  # keeps a gather apart from posted messages that are still in flight
_BESIDE_ROUNDS_TAG = 2
_LEAST_PIECE = 2**16  # bytes
_ALLOCATION_FAILURE = re.compile(r"^.*(out of memory|Failed to CUDA .*alloc|/dev/shm).*$", re.MULTILINE)


def time_limit(process_group: dist.ProcessGroup | None = None) -> float | None:
    """Return the timeout in seconds of one of the program's groups (by default the world), or None if unknown."""
    PROCESS_GROUPS.check()
    group: Any = dist.group.WORLD if process_group is None else process_group
    options = [getattr(group._get_backend(device), "options", None) for device in group._device_types]
    return max((o._timeout.total_seconds() for o in options if o is not None), default=None)


def session_in(store: dist.Store) -> str:
    """Return a random id that is equal for all users of a store. The first caller chooses it, and nobody waits."""
    return store.compare_set("session", "", uuid.uuid4().hex[:12]).decode()


def _is_gloo(group: Any, device: torch.device) -> bool:
    return bool(group._get_backend(device).name() == dist.Backend.GLOO)


class DistributedTransport:
    """A transport between the ranks of a process group.

    Args:
        process_group: The ranks that take part, or None for all. The transport's ranks are relative to this group.
        timeout: Seconds after which waiting for a peer raises `PeerLost`. Construction waits at least `PATIENCE`.
        warn_after: Seconds after which a wait logs its first warning. See `stalls.py`.
        members: The global ranks that take part, in order, if they are a subset of `process_group`.
        cpu_only: Whether it carries only objects and CPU tensors, which saves an NCCL communicator.
        channels: The most thread blocks that NCCL may use.
        carries: What warnings call its messages outside of rounds.

    Attributes:
        progress: The worker's completed steps and rounds, which ranks can read after a failed wait for it.
        in_world: The global rank of each member.
        advice: Replaces the remedy in warnings.
        through_host: Whether messages from an accelerator are staged in host memory instead of using its backend.
        message_thread: Exchanges messages while the main thread computes.
        is_long: Whether each member has a host of its own, and a round trip between them takes long.
        has_failed: Whether a call has failed or was interrupted, so that the ranks may be out of step.
        session: A random id of this connection, equal on all of its ranks. Checkpoints store it as the run id.
    """

    progress: tuple[int, int]
    in_world: Sequence[int]
    session: str
    through_host = True
    is_long = False
    has_failed = False
    carries = "gradients"
    advice: str | None = None
    _group: dist.ProcessGroup | None
    _board: StatusBoard | None
    _drop: weakref.finalize[..., Any] | None = None

    def __init__(
        self,
        process_group: dist.ProcessGroup | None = None,
        timeout: float = DEFAULT_TIMEOUT,
        warn_after: float = 30.0,
        members: Sequence[int] | None = None,
        *,
        cpu_only: bool = False,
        channels: int = NCCL_CHANNELS,
        carries: str = carries,
    ) -> None:
        PROCESS_GROUPS.check()
        if not dist.is_initialized():
            raise DecentError("torch.distributed is not initialized. Call init_process_group() first.")
        if process_group is not None and not isinstance(process_group, dist.ProcessGroup):
            raise ConfigError(
                "process_group must include this rank. Construct the optimizer only on the members of the group."
            )
        self.timeout = patience(timeout)
        self.carries = carries
        self.in_world = global_ranks(process_group) if members is None else list(members)
        self.progress, self._board, self._group, self.message_thread = (0, 0), None, None, MessageThread()
        self.rank = self.in_world.index(dist.get_rank())
        self._watcher = Watcher(dist.get_rank(), self.in_world, warn_after)
        with self._waiting_for("start-up"):
            create = partial(new_group, process_group, timeout, self.in_world, cpu_only=cpu_only, channels=channels)
            self._group = self._guarded(create, None, -1)
        self.size = dist.get_world_size(self.group)
        self._hosts, self._lanes, self.session, round_trip = details_of[self.group]
        self.is_long = round_trip >= LONG_ROUND_TRIP and len(self._hosts) == self.size
        self._posted: Counter[tuple[str, int, int]] = Counter()  # the pieces so far, by direction, peer and tag
        store = dist.PrefixStore(f"decent_opt {self.group.group_name}", dist.distributed_c10d._get_default_store())
        self._board = StatusBoard(store, self.rank)
        end_dropped_groups(self, self.group)
        self.wait_up_to(timeout)  # not earlier, because garbage collection may delay a rank
        self._drop = note_drop(self, self.group)

    @property
    def group(self) -> dist.ProcessGroup:
        """The transport's own process group."""
        if self._group is None:
            raise DecentError("This optimizer was closed and can no longer communicate. Construct a new one.")
        return self._group

    @property
    def is_on_gloo(self) -> bool:
        """Whether CPU tensors are sent over gloo, which reports a dead peer."""
        return _is_gloo(self.group, torch.device("cpu"))

    def is_stream_ordered(self, device: torch.device) -> bool:
        """Return whether waiting for messages on this device only orders streams, as with NCCL, and never blocks."""
        return device.type != "cpu" and not _is_gloo(self.group, device)

    def wait_up_to(self, seconds: float) -> None:
        """Set this rank's timeout for subsequent waits for a peer."""
        self.timeout = seconds
        set_time_limit(self.group, seconds)

    def post(self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor], round: int) -> DistributedPending:
        began = time.perf_counter()
        works: list[tuple[int, dist.Work]] = []
        away = next((b.device for b in (*sends.values(), *receives.values()) if not b.is_cpu), None)
        if away is not None and _is_gloo(self.group, away):
            return self._post_through_host(sends, receives, round)
        if away is not None:
            # NCCL deadlocks on ungrouped sends and receives between a pair of ranks, so they are batched. The batch has
            # a single work handle, so an error names the first peer.
            batch = [dist.P2POp(dist.irecv, b, group=self.group, group_peer=p) for p, b in receives.items()]
            batch += [dist.P2POp(dist.isend, b, group=self.group, group_peer=p) for p, b in sends.items()]
            peer = next(iter(receives or sends), 0)
            if batch:
                works = [(peer, w) for w in self._guarded(partial(dist.batch_isend_irecv, batch), peer, round)]
        else:
            works = self._start_all(sends, receives, round, tag=0)
        return DistributedPending(self, works, dict(sends), dict(receives), round, away is None, away, began)

    def post_beside_rounds(self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor]) -> DistributedPending:
        """Post CPU tensors that cannot be confused with those of a round, which another thread may be posting."""
        works = self._start_all(sends, receives, -1, _BESIDE_ROUNDS_TAG)
        return DistributedPending(self, works, dict(sends), dict(receives), -1, limited=True)

    def _post_through_host(
        self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor], round: int
    ) -> DistributedPending:
        """Stage the messages in host memory, because gloo's send and receive treat all pointers as CPU pointers."""
        copies = {id(buffer): buffer.to("cpu") for buffer in {id(b): b for b in sends.values()}.values()}
        buffers = {peer: torch.empty_like(buffer, device="cpu") for peer, buffer in receives.items()}
        pending = self.post({peer: copies[id(buffer)] for peer, buffer in sends.items()}, buffers, round)
        pending.fills = dict(receives)
        return pending

    def average_(self, tensors: Sequence[Tensor]) -> int:
        for tensor in tensors:
            self._collective(partial(dist.all_reduce, tensor, group=self.group), "an all-reduce")
            self._watch_stream(tensor.device, "an all-reduce")
            tensor.div_(self.size)
        return sum(ring_all_reduce_bytes(t.nbytes, self.size) for t in tensors)

    def broadcast_(self, tensors: Sequence[Tensor], source: int = 0) -> None:
        for tensor in tensors:
            self._collective(partial(dist.broadcast, tensor, group=self.group, group_src=source), "a broadcast")
            self._watch_stream(tensor.device, "a broadcast")

    # These serve NCCL, whose calls do not block the host, so only the stream is watched.

    def all_gather_coalesced_(self, pairs: Sequence[tuple[Tensor, Tensor]]) -> None:
        """For each (output, own), fill the flat output with every rank's part. `own` may be this rank's place in it."""
        self._guarded(partial(self._coalesce, all_gather_single, pairs), None, -1)
        self._watch_stream(pairs[0][0].device, self.carries)

    def reduce_scatter_coalesced_(self, pairs: Sequence[tuple[Tensor, Tensor]]) -> None:
        """For each (own, whole), write the sum of this rank's part of `whole` to `own`, which may be that part."""
        self._guarded(partial(self._coalesce, reduce_scatter_single, pairs), None, -1)
        self._watch_stream(pairs[0][0].device, self.carries)

    def reduce_(self, tensor: Tensor, target: int) -> None:
        """Overwrite a tensor on the target rank with its sum."""
        self._guarded(partial(dist.reduce, tensor, group=self.group, group_dst=target), None, -1)
        self._watch_stream(tensor.device, self.carries)

    def start_maximum_(self, tensor: Tensor) -> Callable[[], Tensor]:
        """Start overwriting a CPU tensor with its maximum over the ranks, and return a function that awaits it."""
        work = self._guarded(partial(dist.all_reduce, tensor, dist.ReduceOp.MAX, self.group, async_op=True), None, -1)

        def wait() -> Tensor:
            self._collective(work.wait, "the other ranks to exchange their gradients")
            return tensor

        return wait

    def gather[Item](self, item: Item) -> list[Item]:
        return self._collective(partial(gather_by_host, item, self.rank, self._hosts, self._exchange_bytes))

    def close(self) -> None:
        self.message_thread.close()
        self._watcher.close()
        if self._group is not None and dist.is_initialized():
            end_group(self._group, at_once=self.has_failed)
        # Drop the last reference so that the group's threads end now. If this were left to the garbage collector, a
        # process forked in the meantime, such as a DataLoader worker, would wait for threads that it does not have.
        self._group = self._board = None
        if self._drop is not None:
            self._drop.detach()

    def _coalesce(self, collective: Callable[..., object], pairs: Sequence[tuple[Tensor, Tensor]]) -> None:
        """Run a collective on each output and input, in one launch."""
        # At this debug level, older versions of torch wrap the group in one that lacks coalesced collectives.
        is_coalesced = len(pairs) > 1 and dist.get_debug_level() != dist.DebugLevel.DETAIL
        with dist.distributed_c10d._coalescing_manager(self.group) if is_coalesced else nullcontext():
            for pair in pairs:
                collective(*pair, group=self.group)

    def _start_all(
        self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor], round: int, tag: int
    ) -> list[tuple[int, dist.Work]]:
        """Start all receives before any send, or gloo would serialize the two directions and halve the throughput."""
        works = []
        for direction, buffers in (("recv", receives), ("send", sends)):
            for peer, buffer in buffers.items():  # A send to a dead peer fails here rather than in `wait`.
                works += self._guarded(partial(self._start, direction, buffer, peer, round, tag), peer, round)
        return works

    def _start(self, direction: str, buffer: Tensor, peer: int, round: int, tag: int) -> list[tuple[int, dist.Work]]:
        """Start a "send" or "recv", without the slow checks of `dist.isend`. Its pieces take the lanes in turn."""
        lanes = [self.group, *self._lanes]
        pieces: Sequence[Tensor] = [buffer]
        if self._lanes and round < 0:  # A round has many messages, and they may be shorter than their buffers.
            pieces = buffer.view(-1).split(max(_LEAST_PIECE, -(-buffer.numel() // len(lanes))))
        works = []
        for piece in pieces:
            lane = lanes[self._posted[direction, peer, tag] % len(lanes)]
            self._posted[direction, peer, tag] += 1
            works.append((peer, getattr(lane, direction)([piece], peer, tag)))
        return works

    def _exchange_bytes(self, sends: Mapping[int, bytearray], receives: Mapping[int, bytearray]) -> None:
        view = partial(torch.frombuffer, dtype=torch.uint8)
        works = [self.group.recv([view(buffer)], peer, _GATHER_TAG) for peer, buffer in receives.items()]
        works += [self.group.send([view(buffer)], peer, _GATHER_TAG) for peer, buffer in sends.items()]
        for work in works:
            work.wait(timedelta(seconds=self.timeout))

    def _collective[Result](self, call: Callable[[], Result], awaited: str = _CONTROL) -> Result:
        with self._waiting_for(awaited):
            return self._guarded(call, None, -1)

    def _guarded[Result](self, call: Callable[[], Result], peer: int | None, round: int) -> Result:
        """Run a torch.distributed call, and turn its failure into a `PeerLost` that names the peer and the round."""
        try:
            return call()
        except DecentError:  # It already names its cause, such as a lost peer or a closed transport.
            raise
        except RuntimeError as error:
            self.has_failed = True
            if self._group is not None:
                broken.add(self._group)
            if "NCCL" in str(error) and (cause := _ALLOCATION_FAILURE.search(str(error))):
                raise DecentError(
                    f"rank {self.in_world[self.rank]}: NCCL could not allocate its buffers; leave more GPU memory "
                    f"free, or enlarge /dev/shm if this names it: {cause[0]}"
                ) from error
            first_line = str(error).strip().partition("\n")[0]
            who = f"rank {self.in_world[peer]} did not answer" if peer is not None else "a collective failed"
            when = f" in round {round}" if round >= 0 else ""
            lost, in_round, more = self._first_cause(peer, round)
            if lost is not None:
                more += f"; check {locate([self.in_world[lost]])}"
            raise PeerLost(
                f"rank {self.in_world[self.rank]}: {who}{when} (dead, stalled or out of step; the timeout is "
                f"{self.timeout:g} s){more}: {first_line}",
                rank=lost,
                round=in_round,
            ) from error

    def _first_cause(self, peer: int | None, round: int) -> tuple[int | None, int, str]:
        """Return the rank that was lost first, the round of the loss, and details for the error message."""
        if self._board is None:
            return peer, round, ""
        others = [peer] if peer is not None else [rank for rank in range(self.size) if rank != self.rank]
        if peer is None:
            self._board.write(RankStatus(*self.progress))
            known = self._board.listen(others)
        else:
            known = {peer: status} if (status := self._board.last_status(peer)) else {}
        for rank, status in known.items():
            if status.lost is not None and status.lost != self.rank:
                self._board.write(RankStatus(*self.progress, status.lost, status.in_round))
                one, other = self.in_world[rank], self.in_world[status.lost]
                more = f"; rank {one} had lost rank {other} in round {status.in_round}"
                return status.lost, status.in_round, more
        silent = [rank for rank in others if rank not in known]  # waiting ranks have written their status
        if peer is None and len(silent) == 1:
            peer, round = silent[0], self.progress[1]
        if peer is not None:
            self._board.write(RankStatus(*self.progress, peer, round))
        for rank, status in known.items():
            if (status.steps, status.rounds) != self.progress:
                theirs, mine = f"{status.steps} steps and {status.rounds} rounds", "{} and {}".format(*self.progress)
                advice = "call skip_step() if a worker skips a step, and use join() if it has fewer batches"
                return peer, round, f"; rank {self.in_world[rank]} has finished {theirs}, this one {mine}: {advice}"
        return peer, round, "" if peer is None or peer in known else f"; rank {self.in_world[peer]} is silent"

    @contextmanager
    def _waiting_for(self, awaited: str) -> Iterator[Wait]:
        """Explain the wait in this block if it takes long."""
        # Waiting on the work with a short timeout is not an option: gloo closes the connection when it expires.
        wait = Wait(self._watcher, awaited, self.in_world, self.timeout, self.advice)
        try:
            with alarm(min(self._watcher.delay, self.timeout / 2), partial(self._note_long_wait, wait)):
                yield wait
        except BaseException:
            wait.has_failed = True
            self.has_failed = True
            raise
        finally:
            wait.has_ended = True

    def _note_long_wait(self, wait: Wait) -> None:
        follow(wait)
        # Write the status before the peers' waits time out, so that they can read it.
        seconds = wait.began + min(self._watcher.warn_after, wait.timeout / 2) - time.monotonic()
        set_alarm(wait, seconds, partial(_write_status, weakref.ref(self), wait))

    def _watch_stream(self, device: torch.device, awaited: str, peers: Sequence[int] = ()) -> None:
        if self.is_stream_ordered(device):
            self._watcher.watch_stream(device, awaited, peers or self.in_world, self.timeout)


def _write_status(reference: weakref.ref[DistributedTransport], wait: Wait) -> None:
    if not wait.has_ended and (transport := reference()) is not None and (board := transport._board) is not None:
        board.write(RankStatus(*transport.progress))


class DistributedPending:
    """Posted sends and receives, whose buffers are kept alive until they complete.

    Attributes:
        fills: For each peer whose message is received in host memory, the accelerator buffer to copy it to.
        device: The accelerator whose stream waits for the messages, if the host does not.
        post_seconds: The time since `began`, when posting started. If the peer is already waiting, gloo transfers
            during those calls, and the wait alone would suggest a far higher bandwidth than the link has.
    """

    def __init__(
        self,
        transport: DistributedTransport,
        works: list[tuple[int, dist.Work]],
        sends: dict[int, Tensor],
        receives: dict[int, Tensor],
        round: int,
        limited: bool = False,
        device: torch.device | None = None,
        began: float | None = None,
    ) -> None:
        # With NCCL, posting only launches kernels.
        self.post_seconds = 0.0 if began is None or device is not None else time.perf_counter() - began
        self.device = device
        self.limited = limited
        self.fills: dict[int, Tensor] = {}
        self.transport, self.works, self.sends, self.receives, self.round = (
            transport,
            works,
            sends,
            receives,
            round,
        )

    def wait(self) -> Traffic:
        """Wait for each work in turn. With NCCL this orders the current stream and does not block the host."""
        traffic = Traffic(
            sent={peer: buffer.nbytes for peer, buffer in self.sends.items()},
            received={peer: buffer.nbytes for peer, buffer in self.receives.items()},
            overlapped_seconds=self.post_seconds if self.works else 0.0,
        )
        # Without a timeout here, gloo uses the one its group was created with. With NCCL, a timeout blocks the host.
        limit = [timedelta(seconds=self.transport.timeout)] if self.limited else []
        in_world = self.transport.in_world
        awaited = f"the messages of round {self.round}" if self.round >= 0 else self.transport.carries
        with self.transport._waiting_for(awaited) as wait:
            for peer, work in self.works:
                wait.peers = [in_world[peer]]
                wait.renewed = time.monotonic()  # Each work has the whole timeout.
                began = time.perf_counter()
                self.transport._guarded(partial(work.wait, *limit), peer, self.round)
                spent = time.perf_counter() - began
                traffic.wait_seconds[peer] = traffic.wait_seconds.get(peer, 0.0) + spent
        if self.works and self.device is not None:
            self.transport._watch_stream(self.device, awaited, [in_world[p] for p in self.receives or self.sends])
        self.works = []
        for peer, buffer in self.fills.items():
            buffer.copy_(self.receives[peer])
        return traffic
