"""The cost of one round or gradient average.

Byte counts are the exact sizes of the buffers that were passed to the transport, including headers.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from torch import Tensor


@dataclass(frozen=True)
class RoundRecord:
    """The measurements of one exchange on one worker.

    Attributes:
        kind: "gossip" (a round with the neighbors), "average" (an exact parameter average instead of a gossip round) or
            "gradient" (a gradient average: the quantized all-reduce, warmup, or a refresh of the second moment).
        step: The number of completed optimizer steps, including the one that the exchange belongs to.
        round: The index of the round, starting at 0. It is -1 for gradients.
        bytes_sent, bytes_received: The bytes per peer. Collectives that do not distinguish peers use the key -1.
        allreduce_bytes: What a ring all-reduce of the same tensors would have sent: 2 (n - 1) / n of their bytes, in
            the dtype in which the engine reduces gradients.
        encode_seconds, decode_seconds: The time to encode the outgoing messages, and to mix in the received ones.
        wait_seconds: The time spent waiting for each peer's message. With NCCL the host does not wait. The quantized
            all-reduce then repeats the device's times of a recent step, and other methods have launch times only.
        distance: This worker's Euclidean distance to the workers' average before the round, estimated from the messages
            under the assumption that the workers are independent (see `estimate_spread`).
        compressor: The compressor of the messages, or None if parameters were sent uncompressed.
        gamma: The consensus step size of CPD-SGDM, otherwise None.
        error: For CPD-SGDM, ||x - xhat||^2 before the message was encoded, otherwise None.
        not_finite: The names of this worker's tensors that were infinite or NaN and that the exchange replaced.
        workers: The number of workers that took part, or 0 if it is unknown.
        overlapped_seconds: The time that the messages took in addition to `wait_seconds`, while they were being posted
            or training continued.
        host_seconds: The time of the default method's exact collectives among the ranks of this host. It may overlap
            with compute and with the other times, and includes waiting for a slower rank of the host.
    """

    kind: str
    step: int
    round: int
    bytes_sent: dict[int, int] = field(default_factory=dict)
    bytes_received: dict[int, int] = field(default_factory=dict)
    allreduce_bytes: int = 0
    encode_seconds: float = 0.0
    wait_seconds: dict[int, float] = field(default_factory=dict)
    decode_seconds: float = 0.0
    distance: Tensor | None = field(default=None, compare=False)
    compressor: str | None = None
    gamma: float | None = None
    error: Tensor | None = field(default=None, compare=False)
    not_finite: list[str] = field(default_factory=list)
    workers: int = 0
    overlapped_seconds: float = 0.0
    host_seconds: float = 0.0

    @property
    def consensus_distance(self) -> float | None:
        """`distance` as a float. Reading it synchronizes with the accelerator, so the monitor never does."""
        return None if self.distance is None else float(self.distance)

    def scalars(self) -> dict[str, float]:
        """Return the values for dashboards: MB, the ratio to an all-reduce, times, and the distance (which syncs)."""
        sent = sum(self.bytes_sent.values())
        found = {
            "sent_MB": sent / 1e6,
            "received_MB": sum(self.bytes_received.values()) / 1e6,
            "of_an_all_reduce": sent / self.allreduce_bytes if self.allreduce_bytes else None,
            "encode_seconds": self.encode_seconds,
            "wait_seconds": sum(self.wait_seconds.values()),
            "decode_seconds": self.decode_seconds,
            "host_seconds": self.host_seconds or None,  # Only the default method measures it.
            "distance_to_average": self.consensus_distance,
        }
        return {name: value for name, value in found.items() if value is not None}

    def as_dict(self) -> dict[str, Any]:
        """Return the record as a JSON-serializable dict."""
        values = {name: getattr(self, name) for name in self.__dataclass_fields__ if name != "distance"}
        values["error"] = None if self.error is None else float(self.error)
        return {**values, "consensus_distance": self.consensus_distance}
