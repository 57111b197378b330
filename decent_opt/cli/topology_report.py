"""Compute and format the properties of a topology for `decent-opt topology show`.

Traffic is the number of models sent times the model size, per worker and round. It excludes the 40-byte message header.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import chain

import numpy as np

from decent_opt.topology.base import Topology
from decent_opt.topology.spectrum import beta, rounds_to_reduce, spectral_gap

READABLE = 16  # with more workers neither the matrix nor the drawing fits on a screen


@dataclass(frozen=True)
class Facts:
    """The properties of a topology.

    Attributes:
        degree: The minimum and maximum number of messages that a worker sends in a round.
        messages: The mean number of messages that a worker sends in a round.
        gap: The spectral gap rho, per round.
        beta: ||I - W||_2 in the worst round.
        rounds: The number of rounds that reduce any disagreement between workers by a factor of 100.
    """

    name: str
    size: int
    period: int
    degree: tuple[int, int]
    messages: float
    gap: float
    beta: float
    rounds: int


def facts(topology: Topology) -> Facts:
    """Compute a topology's properties in O(n^3) per round of its schedule, or a few times that if it mixes slowly."""
    degrees = [len(topology.peers(k, r).send) for r in range(topology.period) for k in range(topology.size)]
    return Facts(
        name=topology.name,
        size=topology.size,
        period=topology.period,
        degree=(min(degrees), max(degrees)),
        messages=float(np.mean(degrees)),
        gap=spectral_gap(topology),
        beta=beta(topology),
        rounds=rounds_to_reduce(topology),
    )


def rows(found: Facts, model_bytes: int | None = None) -> list[tuple[str, str]]:
    """Return the properties as (label, value) pairs, including the traffic in bytes if the model size is known."""
    low, high = found.degree
    table = [
        ("workers", f"{found.size}"),
        ("schedule length", f"{found.period} round{'s' * (found.period > 1)}"),
        ("degree (models sent per worker and round)", _range(f"{low}", f"{high}", f"{found.messages:.3g}")),
        ("spectral gap, per round", f"{found.gap:.5f}"),
        ("beta = ||I - W||", f"{found.beta:.3f}"),
        ("rounds to reduce disagreement 100x", f"{found.rounds}"),
    ]
    if model_bytes is not None:
        sent = [in_bytes(count * model_bytes) for count in (low, high, found.messages)]
        table.append(("bytes sent per worker and round", _range(*sent)))
        all_reduce = 2 * (found.size - 1) / found.size * model_bytes
        table.append(("... by a ring all-reduce, for comparison", in_bytes(all_reduce)))
    return table


def weights_text(topology: Topology, round: int) -> str:
    """Format a round's mixing matrix with three decimals, dots for zeros, and ranks as row and column labels."""
    cells = [[f"{weight:.3f}".removeprefix("0") if weight else "." for weight in row] for row in topology.matrix(round)]
    width = max(map(len, chain([str(topology.size)], *cells)))
    head = " " * 4 + " ".join(f"{j:>{width}}" for j in range(topology.size))
    lines = [f"{k:>3} " + " ".join(f"{cell:>{width}}" for cell in row) for k, row in enumerate(cells)]
    return "\n".join([head, *lines])


def links_text(topology: Topology, round: int) -> str:
    """Format a round's edges: "0-1" is bidirectional, and "0>1" is directed."""
    sent = {(k, i) for k in range(topology.size) for i in topology.peers(k, round).send}
    both = {(k, i): f"{k}-{i}" for k, i in sent if k < i and (i, k) in sent}
    one_way = {(k, i): f"{k}>{i}" for k, i in sent if (i, k) not in sent}
    return "  ".join(text for _, text in sorted({**both, **one_way}.items())) or "nobody"


def in_bytes(count: float) -> str:
    """Format a byte count in decimal units with one to three digits before the point, such as 12.3 MB."""
    for unit in ("B", "kB", "MB", "GB"):
        if count < 999.5:
            return f"{count:.3g} {unit}"
        count /= 1000
    return f"{count:.4g} TB"


def _range(low: str, high: str, mean: str) -> str:
    return low if low == high else f"{low} to {high}, mean {mean}"
