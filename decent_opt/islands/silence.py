"""Decide which silent members an island treats as lost.

The other members trust an island that reports a lost member. An island that is itself cut off must therefore not report
them one by one: each would drop those that were reported before it, and the run would fall apart.
"""

from __future__ import annotations

import math
import time
from collections import deque

from decent_opt.islands.connections import Connections

TOGETHER = 2.0  # seconds; the maximum spread of the others' last heartbeats when this island is cut off


class Silence:
    """Measures silence in this island's own heartbeats, so that a pause of its process counts as a single beat.

    Args:
        limit: Seconds without a byte after which a member is lost.
        beat: Seconds between heartbeats.
    """

    def __init__(self, connections: Connections, limit: float, beat: float) -> None:
        beats = math.ceil(limit / beat)
        self._connections = connections
        self._times = deque([time.monotonic()] * (beats + 1), maxlen=beats + 1)
        self._together = min(math.ceil(TOGETHER / beat), beats // 3)

    def beat(self) -> list[str]:
        """Count a heartbeat, and return the members that timed out and those that fell silent with them."""
        self._times.append(time.monotonic())
        if not self._connections.silent_since(self._times[0]):
            return []
        return self._connections.silent_since(self._times[self._together])
