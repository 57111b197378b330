"""Which members an island gives up because nothing comes from them.

The others believe an island that says it has lost a member. So one that is at fault itself must not blame them one by
one: each would drop those who were named before it, and the run would fall apart.
"""

from __future__ import annotations

import time
from collections import deque

from decent_opt.islands.connections import Connections


class Silence:
    """Counts silence in this island's own beats, not by the clock: a pause of its process counts as one beat.

    Args:
        beats: without a byte, after which a member is lost.
    """

    def __init__(self, connections: Connections, beats: int) -> None:
        self._connections = connections
        self._times = deque([time.monotonic()] * (beats + 1), maxlen=beats + 1)

    def beat(self) -> list[str]:
        """Count a beat; return the members to give up, all at once."""
        self._times.append(now := time.monotonic())
        if not self._connections.silent_for(now - self._times[0]):
            return []
        # If this island is the one that is cut off, the others' last bytes have come a few beats apart.
        return self._connections.silent_for(now - self._times[(len(self._times) - 1) // 3])
