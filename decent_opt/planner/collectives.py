"""Estimate the time of an all-reduce across multi-GPU hosts, with a ring or with NCCL's trees.

    ring    each host sends 2 (n - 1) / n S           2 (H - 1) sequential hops between hosts
    tree    each host sends 2 S, or S if H = 2        2 log2(H) hops

n ranks on H hosts sum S bytes. A ring enters and leaves each host once, regardless of its number of GPUs. NCCL selects
the algorithm with its own cost model, which assumes a latency of `NETWORK` per hop, so it may choose badly on a
high-latency link.

Sources: `ncclTopoTuneModel` in src/graph/tuning.cc of NCCL 2.30 (hops, latencies, the tree's bandwidth efficiency);
github.com/NVIDIA/nccl-tests/issues/196 (a tree between two hosts). When latency is added between 16 hosts, PyTorch DDP
on 128 GPUs slows down by 30 latencies per bucket (tutorials.baguasys.com/benchmark), which matches a ring.
"""

from __future__ import annotations

import math
from typing import NamedTuple

NETWORK, INSIDE = 14e-6, 4e-6  # seconds per hop between hosts, and between two GPUs in a host
TREE_SHARE = 0.92  # a tree's throughput relative to a ring's


class Group(NamedTuple):
    """The ranks of a collective: the number of hosts, and the number of GPUs per host."""

    hosts: int
    gpus: int

    @property
    def ring_share(self) -> float:
        """The bytes that a ring all-reduce sends over each link, relative to the tensor's size."""
        ranks = self.hosts * self.gpus
        return 2 * (ranks - 1) / ranks


class Way(NamedTuple):
    """An all-reduce algorithm: its traffic relative to a ring's, and its hops between and inside hosts."""

    volume: float
    between: float
    inside: float

    def seconds(self, sent: float, rate: float, latency: float) -> float:
        """Return the time until all ranks have the sum."""
        return self.volume * sent / rate + self.between * max(latency, NETWORK) + self.inside * INSIDE


def all_reduce(sent: float, group: Group, rate: float, latency: float, trees: bool) -> float:
    """Return the time of one all-reduce in seconds.

    Args:
        sent: The bytes that a ring would send through a host's network card.
        rate: The throughput of the slowest link, in bytes per second.
        latency: The seconds per hop between hosts.
        trees: Whether the backend may use a tree.
    """
    hosts, gpus = group
    between = 2 * (hosts - 1)
    ring = Way(1.0, between, 2 * (hosts * gpus - 1) - between)
    if not trees or hosts == 1:
        return ring.seconds(sent, rate, latency)
    volume = (1 if hosts == 2 else 2) / group.ring_share / TREE_SHARE
    tree = Way(volume, 2 * math.ceil(math.log2(hosts)), 2 * (gpus - 1))
    chosen = min(ring, tree, key=lambda way: way.seconds(sent, rate, NETWORK))
    return chosen.seconds(sent, rate, latency)
