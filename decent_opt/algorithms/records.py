"""Turn the statistics of a worker's exchanges into records for its monitor."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from typing import Any

from torch import Tensor

from decent_opt.buckets.stats import RoundStats
from decent_opt.communication import ring_all_reduce_bytes
from decent_opt.monitoring import RoundRecord
from decent_opt.state.param_groups import STEP


def exact_average_stats(sent: int, began: float) -> RoundStats:
    """Return the statistics of an exact average that started at `began`. Peer -1 stands for all peers."""
    seconds = time.perf_counter() - began
    return RoundStats(sent={-1: sent}, received={-1: sent}, wait_seconds={-1: seconds})


def record_of(
    kind: str,
    group: Mapping[str, Any],
    round: int,
    stats: RoundStats,
    mixed: Iterable[Tensor],
    workers: int,
    codec: str | None,
    gamma: float | None,
) -> RoundRecord:
    """Build the monitor's record of an exchange of these parameters or gradients.

    Args:
        group: the parameter group with the counters.
        codec: the compressor of gossip messages.
    """
    gossip = kind == "gossip"
    return RoundRecord(
        kind=kind,
        step=group[STEP] + (kind == "gradient"),  # gradients are averaged before their step is counted
        round=round,
        bytes_sent=stats.sent,
        bytes_received=stats.received,
        allreduce_bytes=ring_all_reduce_bytes(sum(t.nbytes for t in mixed), workers),
        encode_seconds=stats.encode_seconds,
        wait_seconds=stats.wait_seconds,
        decode_seconds=stats.decode_seconds,
        distance=stats.spread if gossip else None,
        compressor=codec if gossip else None,
        gamma=gamma if gossip else None,
        error=stats.error,
        not_finite=stats.reported,
        workers=workers,
        overlapped_seconds=stats.overlapped_seconds,
    )
