"""Measure whether a model's network is so fast that compression cannot gain, or so slow that it must.

Only NCCL is measured. gloo is limited by the CPU, so its speed says little about the network and varies with the load.
"""

from __future__ import annotations

import math

import torch.distributed as dist

from decent_opt.communication.bandwidth_test import (
    FAST_BITS_PER_GPU,
    UNCERTAIN_BITS_PER_GPU,
    Link,
    measure_bits_per_gpu,
)
from decent_opt.communication.warm_up import connect_reductions
from decent_opt.config.switches import Switch
from decent_opt.exchange.attachment import Attachment
from decent_opt.monitoring import announcements
from decent_opt.monitoring.job_sinks import write_event


def measure(attachment: Attachment) -> float | None:
    """Return the bits per second and GPU, or None without NCCL or anything to compress. Collective over all peers."""
    if not _uses_nccl(attachment):
        return None
    links = _links(attachment)
    bits = measure_bits_per_gpu(links, attachment.device, attachment.adapter.max_over_peers)
    if bits is not None and is_uncertain(bits):  # The plain steps come when the GPU's memory is full.
        for link in links:
            connect_reductions(link.group, attachment.device)
    return bits


def has_measured_all_ranks(attachment: Attachment) -> bool:
    """Return whether the peers that the engine knows are the whole job. Collective over them."""
    is_own: list[float] = [rank == dist.get_rank() for rank in range(dist.get_world_size())]
    return all(attachment.adapter.max_over_peers(is_own))


def is_fast(bits: float) -> bool:
    """Return whether a model should keep its own collectives at this bandwidth per GPU."""
    return bits >= FAST_BITS_PER_GPU


def is_uncertain(bits: float) -> bool:
    """Return whether only a comparison can tell if compression gains. Plain steps are cheap at such a bandwidth."""
    return UNCERTAIN_BITS_PER_GPU <= bits < FAST_BITS_PER_GPU


def _uses_nccl(attachment: Attachment) -> bool:
    groups = attachment.adapter.peer_groups() if attachment.device.type == "cuda" else []
    return bool(groups) and all("cuda:nccl" in dist.get_backend_config(group) for group in groups)


def _links(attachment: Attachment) -> list[Link]:
    """Return the process groups whose collectives would be replaced."""
    links: dict[object, Link] = {}
    for group in attachment.shard_groups:
        if (collectives := attachment.sharded.over(group)) is not None:
            links.setdefault(collectives.group, Link(group, max(map(len, collectives.group.hosts))))
    if attachment.replicas is None or not attachment.state.has_replicas:
        return list(links.values())
    allreduce = attachment.allreduce
    hosts = allreduce.state.network.hosts
    if allreduce.intra_node is not None:
        ranks_per_host = allreduce.intra_node.size
    else:  # Inside one host, each GPU has a connection of its own.
        ranks_per_host = 1 if hosts == 1 else math.ceil(allreduce.size / hosts)
    return [*links.values(), Link(attachment.replicas, ranks_per_host)]


def report(bits: float, attachment: Attachment) -> None:
    """Print the bandwidth and its consequence."""
    steps_aside = is_fast(bits)
    write_event("bandwidth", {"bits_per_gpu": bits, "threshold": FAST_BITS_PER_GPU, "steps_aside": steps_aside})
    measured = f"NCCL's all-gather reached {bits / 1e9:.3g} Gbit/s per GPU"
    threshold = f"{FAST_BITS_PER_GPU / 1e9:.3g} Gbit/s"
    if steps_aside:
        usage = announcements.launcher_usage()
        line = (
            f"training with plain {attachment.adapter.info.name}, because {measured}, and compression is not expected "
            f"to gain above {threshold}. To compress anyway, use {usage.spell(algorithm='allreduce')}; to measure the "
            f"difference, use {usage.spell_switch(Switch.COMPARE)}."
        )
    elif is_uncertain(bits):
        line = f"{measured}, where compression may or may not gain, so the first steps will measure both"
    else:
        line = f"{measured}; compression stays on below {UNCERTAIN_BITS_PER_GPU / 1e9:.3g} Gbit/s"
    if attachment.config.report and announcements.is_enabled():
        announcements.say(line)
