"""The figures of a run's summary, which `wording.py` puts into a sentence and `--metrics` writes as they are."""

from __future__ import annotations

from dataclasses import dataclass, replace

from decent_opt.monitoring.measurement import Measurement


@dataclass(frozen=True)
class Summary:
    """A run so far, as rank 0 has measured it. A figure is None if the measurement does not support it.

    Attributes:
        sent_bytes, plain_bytes: What decent-opt has sent, and what ring collectives would have.
        step_seconds: The mean duration of the `timed_steps`.
        bits_per_second: The rate of this rank's messages while they were in transit.
        host_bits_per_second: That rate for all ranks of this host, if several send to other hosts at once.
        is_bandwidth_resolved: If not, latency or a slower peer may be part of both rates, which are then lower bounds.
    """

    steps: int
    sent_bytes: int
    plain_bytes: int
    timed_steps: int
    step_seconds: float | None
    bits_per_second: float | None = None
    host_bits_per_second: float | None = None
    is_bandwidth_resolved: bool = False
    wait_share: float | None = None
    host_share: float | None = None
    estimated_speedup: float | None = None


def summarize(measurement: Measurement, has_times: bool, knows_peers: bool) -> Summary:
    """Return the figures of a measurement.

    Args:
        has_times: Whether its waits are those for all of the model's messages.
        knows_peers: Whether the other ranks had time to publish their estimates. Until then, a slow peer would look
            like a slow network.
    """
    total = measurement.total
    timed = measurement.timed
    step_seconds = timed.seconds / timed.steps if timed.steps else None
    summary = Summary(measurement.steps, total.sent_bytes, total.plain_bytes, timed.steps, step_seconds)
    if not has_times:
        return summary
    resolved = measurement.bandwidth.seconds_per_byte() if knows_peers else None
    seconds_per_byte = resolved or measurement.bandwidth.upper_bound()
    rate = 8 / seconds_per_byte if seconds_per_byte else None
    network = measurement.network
    senders = network.ranks_on_host * network.remote_share if network.turns == 1 else 1
    return replace(
        summary,
        bits_per_second=rate,
        host_bits_per_second=rate * senders if rate and senders > 1 else None,
        is_bandwidth_resolved=bool(resolved),
        wait_share=timed.wait_share,
        host_share=timed.host_share,
        estimated_speedup=measurement.speedup() if knows_peers else None,
    )
