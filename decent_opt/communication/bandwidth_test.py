"""Time the framework's own all-gather, to find the bandwidth that each GPU has between hosts."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
import torch.distributed as dist

# Our cached weights reach a GPU over PCIe, at 110 to 250 Gbit/s, and the codec and checksums take time too. The figure
# lies between two classes of hardware, so that noise, which only lowers a measurement, does not change the answer: a
# GPU's share of 50 Gbit/s (400 for eight) can never reach it, and one of 100 Gbit/s reaches it at 60% of its line rate.
FAST_BITS_PER_GPU = 60e9

# From here up to `FAST_BITS_PER_GPU`, the gain depends on the job, so the launcher times both ways. The range must
# include hosts whose PCIe limits the all-gather, because compression cannot help them. Eight GPUs get 24 Gbit/s each on
# PCIe 4, and 12 on PCIe 3, but only 6 to 10 if the ring crosses between two CPUs of that generation (NCCL's ratings in
# src/graph/topo.h). Eight GPUs that share 40 Gbit/s, or two that share 10, stay below it.
UNCERTAIN_BITS_PER_GPU = 5e9

_LATENCY_BYTES = 2**10
_SIZES = (2**20, 2**22, 2**24, 2**26, 2**28)
_REPEATS = 4  # at the largest size
# Messages grow until a round takes this many times as long as the smallest one, plus one of the two durations.
_LATENCIES = 4
_ROUGH_SECONDS = 0.01  # far below both thresholds
_PRECISE_SECONDS = 0.25
# A ring overlaps some of its latency with the transfer, so at most this share of a round is deducted as latency.
_MAX_LATENCY_SHARE = 0.5


class Link(NamedTuple):
    """A process group, and the number of its ranks that share one host's network."""

    group: dist.ProcessGroup
    ranks_per_host: int


class Bandwidth(NamedTuple):
    """The bits per second and GPU, and whether latency dominated even the largest message, so that there are more."""

    bits_per_gpu: float
    is_lower_bound: bool = False


def measure_bits_per_gpu(
    links: Sequence[Link], device: torch.device, max_over_ranks: Callable[[list[float]], list[float]]
) -> float | None:
    """Return the bits per second and GPU of `measure_bandwidth`, or None if no rank has a link. Collective."""
    if not max_over_ranks([len(links)])[0]:
        return None
    return measure_bandwidth(links, device, max_over_ranks, is_rough=True).bits_per_gpu


def measure_bandwidth(
    links: Sequence[Link],
    device: torch.device,
    max_over_ranks: Callable[[list[float]], list[float]],
    is_rough: bool = False,
) -> Bandwidth:
    """Return the bandwidth of the slowest link of any rank, without its latency. Collective.

    Args:
        max_over_ranks: Returns the elementwise maximum over all ranks that measure together. All of them therefore get
            the same result, and begin each round together, so that groups which share a network adapter compete.
        is_rough: Whether to stop once the link is clearly slow. A rate limiter's burst then inflates the result.
    """

    def run_round(nbytes: int) -> list[float]:
        times = [_time_all_gather(link, nbytes, device) for link in links]
        return max_over_ranks([max(column, default=0.0) for column in zip(*times, (0.0, 0.0), strict=True)])

    run_round(_SIZES[0])  # NCCL connects in the first call.
    latency, _ = min(run_round(_LATENCY_BYTES) for _ in range(3))

    def is_long_enough(seconds: float, seconds_per_bit: float) -> bool:
        is_slow = 1 / seconds_per_bit < UNCERTAIN_BITS_PER_GPU / 2
        return seconds > _LATENCIES * latency + (_ROUGH_SECONDS if is_slow and is_rough else _PRECISE_SECONDS)

    reached = 0.0
    for nbytes in _SIZES:
        rounds = [run_round(nbytes)]
        if is_long_enough(*rounds[0]):  # Once more, because one delay must not make a fast network look slow.
            rounds.append(run_round(nbytes))
        elif nbytes == _SIZES[-1]:
            rounds += [run_round(nbytes) for _ in range(_REPEATS - 1)]
        seconds, seconds_per_bit = min(rounds)
        reached = max(reached, 1 / seconds_per_bit)
        if is_long_enough(seconds, seconds_per_bit):
            if not is_rough:  # The smaller messages may have passed in a burst.
                reached = 1 / seconds_per_bit
            break

    corrected = seconds / seconds_per_bit / without_latency(seconds, latency)
    # No comparison checks the decision to step aside, so it needs a rate that was really reached.
    bits = max(reached, corrected) if corrected < FAST_BITS_PER_GPU else reached
    return Bandwidth(bits, latency > _MAX_LATENCY_SHARE * seconds or bits < FAST_BITS_PER_GPU <= corrected)


def without_latency(seconds: float, latency: float) -> float:
    """Return the part of an exchange's time that the bandwidth accounts for."""
    return seconds - min(latency, _MAX_LATENCY_SHARE * seconds)


def _time_all_gather(link: Link, nbytes: int, device: torch.device) -> tuple[float, float]:
    """Return the seconds of an all-gather of about `nbytes`, and those of one bit of a GPU's share of the bandwidth."""
    ranks = link.group.size()
    shard = torch.zeros(max(1, nbytes // ranks // 16) * 16, dtype=torch.uint8, device=device)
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
