"""Name the hosts that have stopped answering, whichever collective the script waits in, and say how to resume.

The evidence comes from TCP (`keepalive.py`). A host's kernel acknowledges data and probes even while its ranks are busy
or stopped, so silence means that the host or the network is down. Nothing is interrupted, because an outage may end.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping

from decent_opt.monitoring.activity import set_last_line

logger = logging.getLogger(__name__)

SILENT_SECONDS = 35.0  # two unanswered probes
_HOW_TO_RESUME = (
    "restart or replace that host, and launch the job again on all hosts to resume from the last checkpoint. "
    'See "Survive a lost host" in docs/checkpoint.md.'
)

_due: dict[str, float] = {}  # for each silent host, the length of the silence at which it is reported again


def report_silence(seconds: Mapping[str, float]) -> None:
    """Warn about silent hosts whenever their silence has doubled, given that of each host that is still connected."""
    if os.environ.get("LOCAL_RANK", "0") != "0":
        return
    if returned := [host for host in _due if seconds.get(host, SILENT_SECONDS) < SILENT_SECONDS]:
        logger.warning("decent-opt: %s can be reached again.", " and ".join(returned))
        for host in returned:
            del _due[host]
    if overdue := {host: silence for host, silence in seconds.items() if silence >= _due.get(host, SILENT_SECONDS)}:
        logger.warning(
            "decent-opt: %s has not answered for %.0f s, so it is down or the network is. It may return before a "
            "timeout. If the job cannot continue without it, stop the job, %s",
            " and ".join(overdue),
            min(overdue.values()),
            _HOW_TO_RESUME,
        )
        _due.update({host: 2 * silence for host, silence in overdue.items()})
    if returned or overdue:
        line = f"decent-opt: {' and '.join(_due)} stopped answering. Unless the job has finished, {_HOW_TO_RESUME}"
        set_last_line(line if _due else "")
