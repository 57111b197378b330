"""The statistics that a worker records for an exact average."""

from __future__ import annotations

import time

from decent_opt.buckets.stats import RoundStats


def exact_average_stats(sent: int, began: float) -> RoundStats:
    """Return the statistics of an exact average that started at `began`. Peer -1 stands for all peers."""
    seconds = time.perf_counter() - began
    return RoundStats(sent={-1: sent}, received={-1: sent}, wait_seconds={-1: seconds})
