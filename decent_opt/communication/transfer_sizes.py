"""How many connections a long link gets, and how many bytes of gradients share a transfer. The planner uses both.

Each transfer costs a round trip r, and cannot start before its last bucket is ready. Sending T bytes at a rate b in
transfers of w bytes thus adds T r / w + w / b seconds, which is least for w = sqrt(T r b).
"""

from __future__ import annotations

import math

LONG_ROUND_TRIP = 5e-3  # seconds, below which nothing is combined
MAX_TRANSFER_BYTES = 2**25  # per rank, which bounds the staging memory
_ASSUMED_RATE = 1.25e8  # bytes per second and host. A tenfold error changes the transfers' size only threefold.
WINDOW_BYTES = 2.7e6  # what one connection carries per round trip with Linux's default limits
_CONNECTIONS_PER_HOST = 8  # to each peer
_MOST_CONNECTIONS = 64  # of a rank in one group


def connections(round_trip: float, ranks_per_host: int, ranks: int) -> int:
    """Return how many gloo connections join each pair of a group's ranks. See `lanes.py`."""
    if round_trip < LONG_ROUND_TRIP or ranks < 2:
        return 1
    return max(1, min(math.ceil(_CONNECTIONS_PER_HOST / ranks_per_host), _MOST_CONNECTIONS // (ranks - 1)))


def bytes_in_flight(round_trip: float, ranks_per_host: int) -> float:
    """Return a rank's share of what a link carries in a round trip, or 0 if the link is short."""
    return round_trip * _ASSUMED_RATE / ranks_per_host if round_trip >= LONG_ROUND_TRIP else 0.0


def transfer_bytes(in_flight: float, total: float, remaining: float) -> float:
    """Return how many bytes should wait before a transfer starts.

    Args:
        total: The bytes of the whole backward pass, or 0 if they are unknown.
        remaining: Those that are not yet computed. Transfers shrink with them, because nothing overlaps the last one.
    """
    best = min(math.sqrt(total * in_flight), remaining)
    return min(max(best, in_flight), MAX_TRANSFER_BYTES)
