"""Progress lines for long transfers outside the regular steps, such as the broadcast of a model."""

from __future__ import annotations

from time import monotonic

import torch
import torch.distributed as dist

from decent_opt.monitoring.announcements import is_enabled, say
from decent_opt.monitoring.process import process
from decent_opt.monitoring.wording import format_bytes, format_duration, format_rate

_QUIET_SECONDS = 10.0  # before the first line
_LINE_SECONDS = 30.0  # between later ones
_QUIET_BYTES = 10**7  # If less than this takes long, the cause is a late rank or a compiler.
_SYNC_BYTES = 2**28  # between waits for a GPU: 21 s at 100 Mbit/s, and still 21 ms at 100 Gbit/s


class Progress:
    """Prints how far a transfer has come, unless it is short. Create it when the transfer begins.

    Args:
        what: The activity, such as "averaging the replicas".
        total_bytes: None if it is unknown. The lines then have no rate and no time left.
        prints: Whether this rank prints. By default, the job's first rank does.
    """

    def __init__(self, what: str, total_bytes: int | None, prints: bool | None = None) -> None:
        if prints is None:
            prints = not dist.is_initialized() or dist.get_rank() == 0
        self._what = what
        self._total = total_bytes
        self._prints = prints and is_enabled() and (process.leader is None or process.leader.enabled)
        self._done = 0
        self._awaited = 0
        self._start = monotonic()
        self._due = _QUIET_SECONDS

    def advance(self, nbytes: int, device: torch.device | None = None) -> None:
        """Count bytes that have been transferred, or whose transfer is queued on the current stream of `device`.

        The host runs ahead of a GPU, so the printing rank waits for that stream after every 256 MiB.
        """
        if not self._prints or not nbytes:
            return
        self._done += nbytes
        left = None if self._total is None else max(0, self._total - self._done)
        self._prints = left != 0
        is_last_line = left == 0 and self._due > _QUIET_SECONDS
        if device is not None and device.type == "cuda":
            if self._done - self._awaited < _SYNC_BYTES and not is_last_line:
                return
            torch.cuda.current_stream(device).synchronize()
            self._awaited = self._done
        seconds = monotonic() - self._start
        if (seconds < self._due or self._done < _QUIET_BYTES) and not is_last_line:
            return
        self._due = seconds + _LINE_SECONDS
        if left is None:
            say(f"{self._what}: {format_bytes(self._done)} after {format_duration(seconds)}")
            return
        rate = self._done / seconds
        amount = f"{format_bytes(self._done)} of {format_bytes(self._done + left)}"
        ending = f"about {format_duration(left / rate)} left" if left else f"done in {format_duration(seconds)}"
        say(f"{self._what}: {amount} at {format_rate(8 * rate)}, {ending}")
