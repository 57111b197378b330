"""What a round measured: bytes and seconds per peer, and the distance between the workers."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TypeVar

import torch
from torch import Tensor

from decent_opt.buckets.bucket import Bucket, indices
from decent_opt.buckets.host_copy import HostCopy
from decent_opt.communication import Traffic
from decent_opt.topology import Peers

_Number = TypeVar("_Number", int, float)


@dataclass
class RoundStats:
    """What a round did: bytes and seconds per peer, and how far it moved this worker's tensors.

    Attributes:
        spread: estimate of this worker's distance to the average, from what was exchanged (0-d tensor, float32).
            If the deviations of the workers are independent with norm s, the correction has norm
            s sqrt((1 - w_kk)^2 + sum_{j != k} w_kj^2); `spread` solves for s.
        identical: in round 0, have all neighbours sent exactly the same as this worker? (0-d tensor); else None.
        error, scale: with public copies, ||x - xhat||^2 before the round's message and ||x||^2 (0-d); else None.
        empty_from: peers whose values were not finite (not known on an accelerator).
        bad: for each bucket that was sent, which of its pieces were not finite.
        lost: for each bucket, () bool: neither this worker nor a neighbour has finite values.
        reported: names of this worker's tensors that were not finite, once the host has read them.
        norms: `error` and `scale`, for the host.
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
    _flags: HostCopy | None = None

    def copy_flags(self) -> None:
        """Start to copy to the host which tensors are not finite."""
        if self.bad:
            self._flags = HostCopy(torch.cat([flags.to(self.bad[0][1].device) for _, flags in self.bad]))

    def not_finite(self) -> list[int]:
        """Indices of this worker's tensors that were not finite; the host waits for `copy_flags`."""
        if self._flags is None:
            self.copy_flags()
        return [] if self._flags is None else indices([bucket for bucket, _ in self.bad], self._flags.read())

    def count(self, traffic: Traffic) -> None:
        """Add what an exchange has moved."""
        _add_into(self.sent, traffic.sent)
        _add_into(self.received, traffic.received)
        _add_into(self.wait_seconds, traffic.wait_seconds)

    def limit_wait(self, seconds: float) -> None:
        """The message thread has waited and decoded; the main thread has lost so many seconds to both."""
        waited = sum(self.wait_seconds.values())
        share = min(1.0, max(0.0, seconds - self.decode_seconds) / waited) if waited else 0.0
        self.wait_seconds = {peer: spent * share for peer, spent in self.wait_seconds.items()}

    def include(self, other: RoundStats) -> None:
        """Add what another exchange of the same round has moved."""
        for total, part in ((self.sent, other.sent), (self.received, other.received)):
            _add_into(total, part)
        _add_into(self.wait_seconds, other.wait_seconds)
        self.encode_seconds += other.encode_seconds
        self.decode_seconds += other.decode_seconds

    def estimate_spread(self, corrections: list[Tensor], peers: Peers, parts: int = 1) -> None:
        """Set `spread` from the corrections of the buckets, or their norms, in a round about one of `parts` parts."""
        if corrections:
            moved = torch.stack([c.to(corrections[0].device, torch.float32) for c in corrections]).norm() * parts**0.5
            gain = (1.0 - peers.self_weight) ** 2 + sum(w * w for w in peers.receive.values())
            self.spread = moved / (gain**0.5 or 1.0)


def _add_into(total: dict[int, _Number], part: dict[int, _Number]) -> None:
    for key, value in part.items():
        total[key] = total[key] + value if key in total else value
