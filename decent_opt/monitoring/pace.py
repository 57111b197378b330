"""Find the hosts that set the pace of a run.

All hosts take equally long per step, because they wait for each other. What differs is the part of a step in which a
host does not wait for messages: its compute time. The slowest host waits only for the network.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

NOTABLE_SHARE = 0.2  # of a step, from which a wait is worth a remedy
_ALIKE = 0.9  # Hosts with this share of the longest compute time would set the pace next.


class HostTime(NamedTuple):
    """A host's mean compute time per step, which includes data loading, encoding and collectives inside the host."""

    name: str
    ranks: Sequence[int]
    seconds: float


def by_host(times: Sequence[HostTime]) -> list[HostTime]:
    """Merge the times of each host's ranks, and put the slowest host first. The ranks of a lone host stay apart."""
    hosts: dict[str, HostTime] = {}
    for name, ranks, seconds in times:
        known = hosts.get(name, HostTime(name, (), 0.0))
        hosts[name] = HostTime(name, sorted({*known.ranks, *ranks}), max(known.seconds, seconds))
    return sorted(hosts.values() if len(hosts) > 1 else times, key=lambda host: -host.seconds)


def pacesetters(hosts: Sequence[HostTime], step_seconds: float) -> list[HostTime]:
    """Return the slowest hosts of `by_host`, if the fastest one waits notably for them and less for the network."""
    if not hosts:
        return []
    slowest = hosts[0].seconds
    if slowest - hosts[-1].seconds < max(NOTABLE_SHARE * step_seconds, step_seconds - slowest):
        return []
    return [host for host in hosts[:-1] if host.seconds >= _ALIKE * slowest]
