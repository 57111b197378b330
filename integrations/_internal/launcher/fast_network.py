"""Step aside if the network is so fast that compression cannot gain: the model then keeps its own collectives.

This applies only to the launcher's default, and only with NCCL. gloo is limited by the CPU, so its speed says little
about the network and varies with the load.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any
from weakref import WeakKeyDictionary

import torch.distributed as dist

from decent_opt.communication.bandwidth_test import FAST_BITS_PER_GPU, Link, measure_bits_per_gpu
from decent_opt.config import DecentConfig, Source
from decent_opt.config.switches import Switch
from decent_opt.integrations._internal.attachment import Attachment
from decent_opt.integrations._internal.fallback import is_default_method
from decent_opt.integrations._internal.launcher.messages import print_rank0
from decent_opt.monitoring import announcements
from decent_opt.monitoring.metrics_file import write_event

_is_default = ContextVar("is_default", default=False)
# For each world, the answer by the ranks that have measured it. Later models, such as a teacher, reuse it.
_answers: WeakKeyDictionary[Any, dict[object, bool]] = WeakKeyDictionary()


@contextmanager
def may_step_aside(source: Source = None) -> Iterator[None]:
    """Let models that are attached inside the context stay plain on a fast network, unless a method is named.

    Args:
        source: The user's options, if there are others than those of this process.
    """
    token = _is_default.set(is_default_method(source) and not Switch.COMPARE.is_on)
    try:
        yield
    finally:
        _is_default.reset(token)


def step_aside_if_fast(attachment: Attachment) -> None:
    """Pause a new attachment if the network is fast, until a checkpoint names a method. Collective."""
    if should_step_aside(attachment):
        attachment.pause(check=False)
        attachment.allreduce.on_method_change = attachment.resume


def should_step_aside(attachment: Attachment) -> bool:
    """Return whether a model should keep its own collectives. All its ranks get the same answer. Collective."""
    if not (_is_default.get() and _has_default_options(attachment.config) and _uses_nccl(attachment)):
        return False
    answers = _answers.setdefault(dist.group.WORLD, {})
    key = tuple(tuple(dist.get_process_group_ranks(group)) for group in attachment.adapter.peer_groups())
    if key not in answers:
        bits = measure_bits_per_gpu(_links(attachment), attachment.device, attachment.adapter.max_over_ranks)
        if bits is None:  # This model has nothing to compress, but another one of the same ranks may.
            return False
        answers[key] = bits >= FAST_BITS_PER_GPU
        _report(bits, answers[key], attachment)
    return answers[key]


def _has_default_options(config: DecentConfig) -> bool:
    """Return False if a checkpoint has named a method, or if the layout is not the script's own."""
    return config.keeps_sharding and not config.lossless and config.bits == DecentConfig.model_fields["bits"].default


def _uses_nccl(attachment: Attachment) -> bool:
    groups = attachment.adapter.peer_groups() if attachment.device.type == "cuda" else []
    return bool(groups) and all("cuda:nccl" in dist.get_backend_config(group) for group in groups)


def _links(attachment: Attachment) -> list[Link]:
    """Return the process groups whose collectives would be replaced."""
    links: dict[object, Link] = {}
    for group in attachment.shard_groups:
        if (collectives := attachment.sharded.over(group)) is not None:
            links.setdefault(collectives.group, Link(group, max(map(len, collectives.group.hosts))))
    allreduce = attachment.allreduce
    if attachment.replicas is None or allreduce.size == 1:
        return list(links.values())
    hosts = allreduce.state.network.hosts
    if allreduce.intra_node is not None:
        ranks_per_host = allreduce.intra_node.size
    else:  # Inside one host, each GPU has a connection of its own.
        ranks_per_host = 1 if hosts == 1 else math.ceil(allreduce.size / hosts)
    return [*links.values(), Link(attachment.replicas, ranks_per_host)]


def _report(bits: float, steps_aside: bool, attachment: Attachment) -> None:
    write_event("bandwidth", {"bits_per_gpu": bits, "threshold": FAST_BITS_PER_GPU, "steps_aside": steps_aside})
    measured = f"NCCL's all-gather reached {bits / 1e9:.3g} Gbit/s per GPU"
    threshold = f"{FAST_BITS_PER_GPU / 1e9:.3g} Gbit/s"
    if steps_aside:
        remedy = announcements.launcher_usage().spell(algorithm="allreduce")
        line = (
            f"training with plain {attachment.adapter.info.name}, because {measured}, and compression is not expected "
            f"to gain above {threshold}. To compress anyway, use {remedy}; to measure the difference, use --compare."
        )
    else:
        line = f"{measured}; compression stays on below {threshold}"
    if attachment.config.report and announcements.is_enabled():
        print_rank0(line)
