"""Time the framework's own all-gather, to find the bandwidth that each GPU has between hosts."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
import torch.distributed as dist

# Our cached weights reach a GPU over PCIe, at about 200 Gbit/s, and the codec and checksums take time too. The figure
# lies between two classes of hardware, so that noise, which only lowers a measurement, does not change the answer: a
# GPU's share of 50 Gbit/s (400 for eight) can never reach it, and one of 100 Gbit/s reaches it at 60% of its line rate.
FAST_BITS_PER_GPU = 60e9

# Small messages measure latency. They grow until a round takes longer than any fast network would need.
_SIZES = (2**20, 2**22, 2**24, 2**26, 2**28)
_MAX_LATENCY = 0.01  # seconds, of an all-gather on a fast network with a thousand ranks
_REPEATS = 3  # at the largest size


class Link(NamedTuple):
    """A process group, and the number of its ranks that share one host's network."""

    group: dist.ProcessGroup
    ranks_per_host: int


def measure_bits_per_gpu(
    links: Sequence[Link], device: torch.device, max_over_ranks: Callable[[list[float]], list[float]]
) -> float | None:
    """Return the bits per second and GPU of the slowest link of any rank, or None if no rank has one. Collective.

    Args:
        max_over_ranks: Returns the elementwise maximum over all ranks that measure together. All of them therefore get
            the same result, and begin each round together, so that groups which share a network adapter compete.
    """
    if not max_over_ranks([len(links)])[0]:
        return None

    def run_round(nbytes: int) -> list[float]:
        times = [_time_all_gather(link, nbytes, device) for link in links]
        return max_over_ranks([max(column, default=0.0) for column in zip(*times, (0.0, 0.0), strict=True)])

    run_round(_SIZES[0])  # NCCL connects in the first call.
    best = math.inf
    for nbytes in (*_SIZES, *[_SIZES[-1]] * _REPEATS):
        limit = _MAX_LATENCY + 8 * nbytes / FAST_BITS_PER_GPU
        seconds, seconds_per_bit = run_round(nbytes)
        if seconds > limit:  # Once more, because one delay must not make a fast network look slow.
            seconds, seconds_per_bit = min([seconds, seconds_per_bit], run_round(nbytes))
        best = min(best, seconds_per_bit)
        if seconds > limit:
            break
    return 1 / best


def _time_all_gather(link: Link, nbytes: int, device: torch.device) -> tuple[float, float]:
    """Return the seconds of an all-gather of about `nbytes`, and those of one bit of a GPU's share of the bandwidth."""
    ranks = link.group.size()
    shard = torch.zeros(nbytes // ranks // 16 * 16, dtype=torch.uint8, device=device)
    output = shard.new_empty(ranks * len(shard))
    all_gather = getattr(dist, "all_gather_single", dist.all_gather_into_tensor)
    synchronize(device)
    began = time.perf_counter()
    all_gather(output, shard, group=link.group)
    synchronize(device)
    seconds = time.perf_counter() - began
    # On a ring, all other ranks' shards enter each host once.
    return seconds, seconds * link.ranks_per_host / (8 * (ranks - 1) * len(shard))


def synchronize(device: torch.device) -> None:
    """Wait for all work on an accelerator."""
    if device.type != "cpu":
        torch.get_device_module(device).synchronize(device)
