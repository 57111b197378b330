"""Statistics of one round: bytes and time per peer, and the distance between workers."""

from __future__ import annotations

import time
from dataclasses import dataclass, field

import torch
from torch import Tensor

from decent_opt.communication import Traffic
from decent_opt.communication.host_copy import HostCopy
from decent_opt.replica.bucket import Bucket, indices
from decent_opt.topology import Peers


@dataclass
class RoundStats:
    """The traffic and timing of one round, and how far it moved this worker's tensors.

    Attributes:
        spread: this worker's distance from the average, estimated from the exchanged data (float32 scalar).
            If the workers' deviations are independent with norm s, the correction has norm
            s sqrt((1 - w_kk)^2 + sum_{j != k} w_kj^2). `spread` is the solution for s.
        identical: once, at the start, whether all neighbors sent the same payloads as this worker (scalar tensor).
            None in other rounds.
        error: ||x - xhat||^2 before the round's message (scalar tensor), or None without public copies.
        scale: ||x||^2 (scalar tensor), or None without public copies.
        empty_from: the peers whose values were not finite. This is not known on an accelerator.
        bad: each bucket that was sent, with flags for its non-finite pieces.
        lost: boolean scalars, one per bucket, that are true if neither this worker nor a neighbor has finite values.
        reported: the names of this worker's non-finite tensors, once the host has read the flags.
        norms: a host copy of `error` and `scale`.
        overlapped_seconds: the time that messages took in addition to `wait_seconds`, while training continued.
    """

    sent: dict[int, int] = field(default_factory=dict)
    received: dict[int, int] = field(default_factory=dict)
    encode_seconds: float = 0.0
    wait_seconds: dict[int, float] = field(default_factory=dict)
    decode_seconds: float = 0.0
    spread: Tensor = field(default_factory=lambda: torch.zeros(()))
    identical: Tensor | None = None
    error: Tensor | None = None
    scale: Tensor | None = None
    empty_from: list[int] = field(default_factory=list)
    bad: list[tuple[Bucket, Tensor]] = field(default_factory=list)
    lost: list[Tensor] = field(default_factory=list)
    reported: list[str] = field(default_factory=list)
    norms: HostCopy | None = None
    overlapped_seconds: float = 0.0
    _flags: HostCopy | None = None

    def copy_flags(self) -> None:
        """Start copying the non-finite flags to the host."""
        if self.bad:
            self._flags = HostCopy(torch.cat([flags.to(self.bad[0][1].device) for _, flags in self.bad]))

    def not_finite(self) -> list[int]:
        """Return the indices of this worker's non-finite tensors. Blocks until `copy_flags` has finished."""
        if self._flags is None:
            self.copy_flags()
        return [] if self._flags is None else indices([bucket for bucket, _ in self.bad], self._flags.read())

    def count(self, traffic: Traffic) -> None:
        """Add the bytes and wait times of one exchange."""
        _add_into(self.sent, traffic.sent)
        _add_into(self.received, traffic.received)
        _add_into(self.wait_seconds, traffic.wait_seconds)
        self.overlapped_seconds += traffic.overlapped_seconds

    def limit_wait(self, seconds: float) -> None:
        """Scale the message thread's wait times down to the time that the main thread was blocked.

        Args:
            seconds: how long the main thread was blocked while the message thread waited and decoded.
        """
        waited = sum(self.wait_seconds.values())
        share = min(1.0, max(0.0, seconds - self.decode_seconds) / waited) if waited else 0.0
        self.overlapped_seconds += waited * (1 - share)
        self.wait_seconds = {peer: spent * share for peer, spent in self.wait_seconds.items()}

    def include(self, other: RoundStats) -> None:
        """Add the traffic and timing of another exchange in the same round."""
        for total, part in ((self.sent, other.sent), (self.received, other.received)):
            _add_into(total, part)
        _add_into(self.wait_seconds, other.wait_seconds)
        self.overlapped_seconds += other.overlapped_seconds
        self.encode_seconds += other.encode_seconds
        self.decode_seconds += other.decode_seconds

    def estimate_spread(self, corrections: list[Tensor], peers: Peers, parts: int = 1) -> None:
        """Set `spread` from the buckets' corrections or their norms, for a round over one of `parts` fragments."""
        if corrections:
            moved = torch.stack([c.to(corrections[0].device, torch.float32) for c in corrections]).norm() * parts**0.5
            gain = (1.0 - peers.self_weight) ** 2 + sum(w * w for w in peers.receive.values())
            self.spread = moved / (gain**0.5 or 1.0)


def _add_into[Number: (int, float)](total: dict[int, Number], part: dict[int, Number]) -> None:
    for key, value in part.items():
        total[key] = total[key] + value if key in total else value


def exact_average_stats(sent: int, began: float) -> RoundStats:
    """Return the statistics of an exact average that started at `began`. Peer -1 stands for all peers."""
    seconds = time.perf_counter() - began
    return RoundStats(sent={-1: sent}, received={-1: sent}, wait_seconds={-1: seconds})
