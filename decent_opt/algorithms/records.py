"""The record of an exchange."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from typing import Any

from torch import Tensor

from decent_opt.buckets.stats import Mixing
from decent_opt.communication import ring_all_reduce_bytes
from decent_opt.monitoring import RoundRecord
from decent_opt.state.param_groups import GAMMA, STEP


def record_of(
    kind: str,
    group: Mapping[str, Any],
    round: int,
    mixing: Mixing,
    mixed: Iterable[Tensor],
    workers: int,
    codec: str | None,
) -> RoundRecord:
    """What an exchange of these parameters or gradients cost.

    Args:
        group: the parameter group with the counters.
        codec: what the messages of gossip are encoded with.
    """
    gossip = kind == "gossip"
    return RoundRecord(
        kind=kind,
        step=group[STEP] + (kind == "gradient"),  # gradients are averaged before their step is counted
        round=round,
        bytes_sent=mixing.sent,
        bytes_received=mixing.received,
        allreduce_bytes=ring_all_reduce_bytes(sum(t.nbytes for t in mixed), workers),
        encode_seconds=mixing.encode_seconds,
        wait_seconds=mixing.wait_seconds,
        decode_seconds=mixing.decode_seconds,
        distance=mixing.spread if gossip else None,
        compressor=codec if gossip else None,
        gamma=group[GAMMA] if gossip else None,
        error=mixing.error,
        not_finite=mixing.reported,
        workers=workers,
    )


def exact_mixing(sent: int, began: float) -> Mixing:
    """What an exact average since `began` cost; it does not tell peers apart."""
    seconds = time.perf_counter() - began
    return Mixing(sent={-1: sent}, received={-1: sent}, wait_seconds={-1: seconds})
