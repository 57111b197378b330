"""The `Transport` protocol, which moves bytes between ranks.

A transport knows only ranks and byte buffers, not parameters, algorithms or compressors. Errors name the `round`, which
is -1 outside of rounds. Only a round's message may be shorter than its receive buffer. `DistributedTransport` (one
process per rank) and `LoopbackTransport` (one thread per rank) behave identically.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

import torch
from torch import Tensor

DEFAULT_TIMEOUT = 300.0  # seconds, where neither the options nor a framework's process group have one


@dataclass
class Traffic:
    """The bytes that one exchange sent and received, measured on the actual buffers, and the time it waited."""

    sent: dict[int, int] = field(default_factory=dict)  # peer -> bytes
    received: dict[int, int] = field(default_factory=dict)  # peer -> bytes
    wait_seconds: dict[int, float] = field(default_factory=dict)  # peer -> seconds until its message arrived
    overlapped_seconds: float = 0.0  # further seconds of the transfer: posting it, and the waits of another thread

    def include(self, other: Traffic) -> None:
        """Add the bytes and waiting times of another exchange."""
        for mine, theirs in ((self.sent, other.sent), (self.received, other.received)):
            for peer, nbytes in theirs.items():
                mine[peer] = mine.get(peer, 0) + nbytes
        self.overlapped_seconds += other.overlapped_seconds
        for peer, seconds in other.wait_seconds.items():
            self.wait_seconds[peer] = self.wait_seconds.get(peer, 0.0) + seconds

    def waited_at_most(self, seconds: float) -> None:
        """Cap the total wait at `seconds`, the time the training thread waited, and count the rest as overlapped."""
        waited = sum(self.wait_seconds.values())
        if waited > seconds:
            self.overlapped_seconds += waited - seconds
            self.wait_seconds = {peer: spent * seconds / waited for peer, spent in self.wait_seconds.items()}


class Pending(Protocol):
    """An exchange that was posted and not waited for yet."""

    def wait(self) -> Traffic:
        """Wait until all receives are filled and all send buffers may be reused. Raises `PeerLost` on timeout."""
        ...


class Transport(Protocol):
    """One rank's connection to the others. All methods but `post` are collective and must be called in one order."""

    rank: int
    size: int

    def post(self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor], round: int) -> Pending:
        """Start sending and receiving contiguous uint8 buffers, one per peer and direction."""
        ...

    def average_(self, tensors: Sequence[Tensor]) -> int:
        """Overwrite each tensor with its exact mean, bit-identical on all ranks, and return the bytes sent."""
        ...

    def broadcast_(self, tensors: Sequence[Tensor], source: int = 0) -> None:
        """Overwrite each tensor with the source rank's."""
        ...

    def gather[Item](self, item: Item) -> list[Item]:
        """Return the small item of every rank, in rank order. `objects.py` says what it may contain."""
        ...

    def close(self) -> None:
        """Release the transport's resources. It cannot be used afterward."""
        ...


def send_and_receive(transport: Transport, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor]) -> Traffic:
    """Exchange contiguous one-dimensional tensors of any dtype with peers, and wait. Empty tensors are skipped."""
    outgoing = {peer: tensor.view(torch.uint8) for peer, tensor in sends.items() if tensor.numel()}
    incoming = {peer: tensor.view(torch.uint8) for peer, tensor in receives.items() if tensor.numel()}
    return transport.post(outgoing, incoming, round=-1).wait()


def global_rank(transport: Transport, rank: int) -> int:
    """Return the global rank, as assigned by the launcher and shown in logs, of a transport's rank."""
    names: Sequence[int] = getattr(transport, "in_world", ())
    return names[rank] if 0 <= rank < len(names) else rank


def weights_of(transport: Transport) -> Sequence[int]:
    """Return each member's weight in the transport's averages. Only hosts with different numbers of ranks differ."""
    return getattr(transport, "weights", None) or [1] * transport.size


def world_of(transport: Transport) -> Transport | None:
    """Return the transport to all ranks if the members are hosts with different numbers of ranks, and else None."""
    return getattr(transport, "all_ranks", None)


def senders_of(inter_node: Transport, intra_node: Transport) -> int:
    """Return how many ranks of a host have a counterpart on every other host."""
    return min(weights_of(inter_node)) if world_of(inter_node) else intra_node.size


def ring_all_reduce_bytes(nbytes: int, size: int) -> int:
    """Return the bytes that each of n = `size` workers sends in a ring all-reduce: 2 (n - 1) / n times `nbytes`."""
    return 2 * (size - 1) * nbytes // size
