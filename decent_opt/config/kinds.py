"""Which options replace the default exchange, and which adjust it.

Programs that name one of `EXCHANGE_OPTIONS` rely on the fields' own defaults for the others: parameters around a ring
at every 8th step. That has no `order` and no `dense`, so these two alone can only mean the default exchange.
"""

from __future__ import annotations

from collections.abc import Set

ADJUSTING = frozenset({"dense", "order"})
EXCHANGE_OPTIONS = ADJUSTING | {
    "algorithm",
    "compressor",
    "gamma",
    "global_every",
    "message_dtype",
    "momentum_sync",
    "outer_momentum",
    "overlap_steps",
    "parts",
    "period",
    "seed",
    "topology",
}


def replaces_default(given: Set[str], period: object) -> bool:
    """For a config with these options; `period="auto"` adjusts the default, too."""
    return any(name != "period" or not isinstance(period, str) for name in given & EXCHANGE_OPTIONS - ADJUSTING)
