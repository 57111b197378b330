"""A two-level topology for hosts of g workers: a dense graph inside each host and a sparse one between hosts.

    W = (W_inner in every host  +  W_outer between the hosts' gateways) / 2
      = (I (x) W_inner + W_outer (x) S + I (x) (I - S)) / 2

Worker i of host h is rank h g + i, as in torchrun. The workers i < links of each host are its gateways (`speakers`): S
is the identity on them and 0 elsewhere, and the i-th gateways of all hosts mix with W_outer. Only gateways send to
other machines, one model per gateway and neighboring host. W is doubly stochastic if W_inner and W_outer are, since the
second half is W_outer on the gateways and the identity on the other workers. With one host W is W_inner, and with one
worker per host it is W_outer. More links mix the hosts faster and send proportionally more bytes between them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import lcm

import numpy as np

from decent_opt.errors import ConfigError


def hierarchical(
    size: int,
    group: int,
    inner: Callable[[int], Sequence[np.ndarray]],
    outer: Callable[[int], Sequence[np.ndarray]],
    links: int = 1,
) -> list[np.ndarray]:
    """Return the matrices of one cycle, whose length is the least common multiple of the inner and outer periods.

    Args:
        size: The number of workers, a multiple of `group`.
        group: The number of workers per host.
        inner: Returns the matrices of one cycle inside a host, given its number of workers.
        outer: Returns the matrices of one cycle between hosts, given their number.
        links: The number of workers per host that communicate with other hosts.
    """
    if size % group:
        raise ConfigError(
            f"topology option group of hierarchical must divide the {size} workers into equal hosts, got {group}; "
            f"use one of {', '.join(str(g) for g in range(1, size + 1) if size % g == 0)}"
        )
    if links > group:
        raise ConfigError(
            f"topology option links of hierarchical must be at most the group size ({group}), got {links}"
        )
    hosts = size // group
    within, between = inner(group), outer(hosts)
    if hosts == 1 or group == 1:
        return list(within if hosts == 1 else between)
    speakers = np.diag((np.arange(group) < links).astype(np.float64))
    silent = np.kron(np.eye(hosts), np.eye(group) - speakers)
    return [
        (np.kron(np.eye(hosts), within[r % len(within)]) + np.kron(between[r % len(between)], speakers) + silent) / 2
        for r in range(lcm(len(within), len(between)))
    ]
