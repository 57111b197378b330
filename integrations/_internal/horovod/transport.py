"""A transport for programs that are launched by horovodrun and do not use torch.distributed.

Horovod has only collectives, and no point-to-point operations. An all-to-all with splits is equivalent: each rank gives
each peer the bytes addressed to it, and a rank that is not a neighbor gets a split of zero, for which nothing is sent.

    optimizer = PDSGDM(model.parameters(), lr=0.1, period=8, topology="ring", transport=HorovodTransport())

Every operation is named. Horovod numbers unnamed operations per process, so the numbers diverge as soon as an operation
on a process set excludes some ranks, and Horovod then hangs.
"""

from __future__ import annotations

import itertools
import logging
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from decent_opt.communication import Traffic, ring_all_reduce_bytes
from decent_opt.communication.objects import decode, encode
from decent_opt.errors import ConfigError, PeerLost
from decent_opt.replica.bucket import bytes_of

try:
    import horovod.torch as hvd
    from horovod.torch import ProcessSet
except ImportError as error:
    raise ImportError(
        "decent_opt.integrations.horovod needs Horovod, built for the installed torch: run `make horovod`, or the "
        "script recipes/horovod_install.sh (docs/horovod.md)"
    ) from error

logger = logging.getLogger(__name__)

REDUCIBLE = (torch.float64, torch.float32, torch.float16)
"""The floating-point dtypes that Horovod can sum, which do not include bfloat16."""

_POLL_INTERVAL = 2e-4  # Seconds between polls of an operation. Horovod's own cycle time is 1 ms.

# Counts the transports created for each process set. The key is the object, not its id: Horovod reuses the id of a
# removed set, and members of the new set that were not in the old one would continue from a different count.
_transport_counters: WeakKeyDictionary[ProcessSet, Iterator[int]] = WeakKeyDictionary()


class HorovodTransport:
    """A transport among the processes of a Horovod process set, by default all processes.

    Even `post` is a collective: all ranks must call it equally often and with the same round numbers, even if they have
    nothing to send. `Worker` does so. If one process dies, Horovod terminates the others, and no exception can be
    caught.

    Args:
        process_set: The participating processes. Ranks are relative to this set.
        timeout: Seconds after which a wait raises `PeerLost`.
        warn_after: Seconds after which a wait logs a warning.
        name: The name under which the ranks' operations are matched. By default, transports are numbered in the order
            of their creation, which must then be the same on all ranks.

    Raises:
        ConfigError: If Horovod is not initialized, or this rank is not a member of the process set.

    Attributes:
        fills_in_part: Whether a message may be shorter than its receive buffer.
        name: All ranks may change it together while no operation is in flight.
    """

    fills_in_part = False

    def __init__(
        self,
        process_set: ProcessSet | None = None,
        timeout: float = 300.0,
        warn_after: float = 30.0,
        *,
        name: str | None = None,
    ) -> None:
        if not hvd.is_initialized():
            raise ConfigError("Horovod must be initialized. Call hvd.init() first.")
        self.process_set = hvd.global_process_set if process_set is None else process_set
        if not self.process_set.included():
            raise ConfigError("process_set must include this rank. Create the optimizer only on the set's members.")
        self.timeout = timeout
        self.warn_after = warn_after
        self.rank = self.process_set.rank()
        self.size = self.process_set.size()
        if name is None:
            name = str(next(_transport_counters.setdefault(self.process_set, itertools.count())))
        self.name = name
        self._prefix = f"decent_opt.{self.process_set.process_set_id}"
        self._round = -1
        self._place = 0
        self._device = torch.device("cpu")

    def post(self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor], round: int) -> HorovodPending:
        # Reuse the same names in every round, so that Horovod does not renegotiate them. Rounds never overlap, but the
        # messages of one round are in flight together and need distinct names. Outside a round (-1), each
        # message is waited for before the next one is posted.
        self._place = self._place + 1 if round == self._round >= 0 else 0
        self._round = round
        splits = [sends[peer].numel() if peer in sends else 0 for peer in range(self.size)]
        parts = [sends[peer] for peer in sorted(sends)]
        # All ranks must use the same kind of device, even one that has nothing to send or receive this time.
        self._device = next((buffer.device for buffer in parts or receives.values()), self._device)
        message = torch.cat(parts) if parts else torch.empty(0, dtype=torch.uint8, device=self._device)
        start = partial(hvd.alltoall_async, message, torch.tensor(splits, dtype=torch.int32))
        return HorovodPending(self, self.start(start, f"post.{self._place}", round), splits, receives, round)

    def average_(self, tensors: Sequence[Tensor]) -> int:
        for tensor in tensors:
            real = torch.view_as_real(tensor.detach()) if tensor.is_complex() else tensor.detach()
            total = real.to(real.dtype if real.dtype in REDUCIBLE else torch.float32).contiguous()
            # The name includes the length, so that each length is negotiated only once.
            name = f"average.{total.dtype}.{total.numel()}"
            self.wait(self.start(partial(hvd.allreduce_async_, total, op=hvd.Sum), name))
            real.copy_(total.div_(self.size))
        return sum(ring_all_reduce_bytes(t.nbytes, self.size) for t in tensors)

    def broadcast_(self, tensors: Sequence[Tensor], source: int = 0) -> None:
        root = self.process_set.ranks[source]
        for tensor in tensors:
            value = tensor.detach().reshape(-1).clone()
            # Broadcast raw bytes, because Horovod supports only a few dtypes.
            start = partial(hvd.broadcast_async_, bytes_of(value), root)
            self.wait(self.start(start, f"broadcast.{value.nbytes}"))
            tensor.detach().copy_(value.view(tensor.shape))

    def gather[Item](self, item: Item) -> list[Item]:
        data = torch.frombuffer(bytearray(encode(item)), dtype=torch.uint8)
        sizes = self.wait(self.start(partial(hvd.allgather_async, torch.tensor([data.numel()])), "gather.sizes"))
        rows = self.wait(self.start(partial(hvd.allgather_async, data), "gather.data"))
        return [decode(row.numpy().tobytes()) for row in rows.split(sizes.tolist())]

    def close(self) -> None:
        """Do nothing. The transport holds no resources, and the program is responsible for shutting down Horovod."""

    def start(self, operation: Callable[..., int], name: str, round: int = -1) -> int:
        """Start an asynchronous Horovod operation that takes a name and a process set, and return its handle."""
        try:
            return operation(name=f"{self._prefix}.{self.name}.{name}", process_set=self.process_set)
        except hvd.HorovodInternalError as error:
            raise self._lost(str(error), round) from error

    def wait(self, handle: int, round: int = -1) -> Any:
        """Wait for a Horovod operation and return its result.

        Raises:
            PeerLost: If the operation failed, or not all ranks joined it before the timeout.
        """
        start_time = time.perf_counter()
        next_warning = self.warn_after
        while not hvd.poll(handle):
            waited = time.perf_counter() - start_time
            if waited > self.timeout:
                raise self._lost(f"not all ranks took part within {self.timeout:g} s", round)
            if waited > next_warning:
                logger.warning(
                    "decent-opt: rank %d has waited %g s for the other ranks. The wait fails after %g s. Horovod's own "
                    "stall warning names the missing ranks; read their hosts' logs.",
                    self.rank,
                    next_warning,
                    self.timeout,
                )
                next_warning *= 2
            time.sleep(_POLL_INTERVAL)
        try:
            return hvd.synchronize(handle)
        except hvd.HorovodInternalError as error:
            raise self._lost(str(error), round) from error

    def _lost(self, reason: str, round: int, peer: int | None = None) -> PeerLost:
        when = f" in round {round}" if round >= 0 else ""
        first_line = reason.strip().partition("\n")[0]
        return PeerLost(f"rank {self.rank}: an exchange{when} failed: {first_line}", rank=peer, round=round)


@dataclass(eq=False)
class HorovodPending:
    """An all-to-all in flight."""

    transport: HorovodTransport
    handle: int
    splits: list[int]
    receives: Mapping[int, Tensor]
    round: int

    def wait(self) -> Traffic:
        """Wait for the all-to-all and fill the receive buffers.

        All messages arrive together, so `wait_seconds` is not broken down by peer.
        """
        start_time = time.perf_counter()
        output, lengths = self.transport.wait(self.handle, self.round)
        traffic = Traffic(
            sent={peer: length for peer, length in enumerate(self.splits) if length},
            wait_seconds={-1: time.perf_counter() - start_time},
        )
        for peer, message in enumerate(output.split(lengths.tolist())):
            expected = self.receives[peer].numel() if peer in self.receives else 0
            if message.numel() != expected:
                reason = f"the message of rank {peer} has {message.numel()} bytes, expected {expected}"
                raise self.transport._lost(reason, self.round, peer)
            if expected:
                self.receives[peer].copy_(message)
                traffic.received[peer] = expected
        return traffic
