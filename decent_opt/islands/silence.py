"""Which members an island gives up because nothing comes from them.

The others believe an island that says it has lost a member. So one that is at fault itself must not blame them one by
one: each would drop those who were named before it, and the run would fall apart.
"""

from __future__ import annotations

import math
import time
from collections import deque

from decent_opt.islands.connections import Connections

TOGETHER = 2.0  # seconds; when this island is cut off, the others' last reports have come so far apart at most


class Silence:
    """Counts silence in this island's own beats, not by the clock: a pause of its process counts as one beat.

    Args:
        limit: seconds without a byte after which a member is lost.
        beat: seconds between two beats.
    """

    def __init__(self, connections: Connections, limit: float, beat: float) -> None:
        beats = math.ceil(limit / beat)
        self._connections = connections
        self._times = deque([time.monotonic()] * (beats + 1), maxlen=beats + 1)
        self._together = min(math.ceil(TOGETHER / beat), beats // 3)

    def beat(self) -> list[str]:
        """Count a beat; return the members to give up: the silent ones, and those that fell silent with them."""
        self._times.append(time.monotonic())
        if not self._connections.silent_since(self._times[0]):
            return []
        return self._connections.silent_since(self._times[self._together])
