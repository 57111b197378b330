"""Advise on a run from its measured costs. Only `--compare` can say how fast the plain engine would be."""

from __future__ import annotations

from collections.abc import Sequence

from decent_opt.config.shares import MOST_SLICES_OF_REPLICAS
from decent_opt.monitoring.costs import Costs
from decent_opt.monitoring.description import Method, Network
from decent_opt.monitoring.pace import NOTABLE_SHARE, HostTime, pacesetters
from decent_opt.monitoring.usage import Usage
from decent_opt.monitoring.wording import format_hosts

_VERY_SLOW = 0.5  # from this share of the time spent waiting for the network, local steps are advised
_CLEAR_GAIN = 1.05  # that fewer hosts must promise
_ACCUMULATE = "use more gradient accumulation"
_QUANTIZED = ("allreduce", "sparse")
_CPD = "which sends only what the network can carry while the next steps compute, but may need more steps"


def advice_for_run(
    costs: Costs, hosts: Sequence[HostTime], network: Network, method: Method, usage: Usage
) -> str | None:
    """Return one piece of advice, or None if the measurement supports none.

    Args:
        costs: Those of this rank's timed steps.
        hosts: The compute times from `by_host`, or none if they are unknown.
    """
    step = costs.seconds / costs.steps
    if slow := pacesetters(hosts, step):
        return _slow_host_advice(slow, hosts, step, method)
    share = 1 - hosts[0].seconds / step if hosts else costs.wait_share
    count = network.machines or network.hosts
    if count == 1 or share < NOTABLE_SHARE:  # Inside one machine, ranks wait for a CPU core.
        return None

    is_latency = share * step < 2 * network.latency
    remedy = _remedy(method, usage, share, is_latency)
    if not hosts:
        return f"steps wait {share:.0%} of the time; unless another host is slower than this one, {remedy}"
    return f"every host waits at least {share:.0%} of the time; {remedy}"


def one_host_advice(alone: float, step: float, network: Network, is_sharded: bool) -> str | None:
    """Return the advice to use one host, if its steps of `alone` seconds would be clearly shorter than `step`."""
    if _CLEAR_GAIN * alone >= step:
        return None
    advice = f"use one host, with {network.batch_factor:.3g} times the gradient accumulation"
    # The workers of one stage of a pipeline are on only some of the job's hosts.
    spans_hosts = is_sharded or network.batch_factor > network.hosts
    return f"if the model fits, {advice}" if spans_hosts else advice


def no_sync_advice(passes: int, usage: Usage) -> str:
    """Return the advice for a script that averages its gradients in each of a step's backward passes."""
    remedy = "no_sync() around all backward passes but the last"
    if usage is Usage.HOROVOD:
        remedy = f"backward_passes_per_step={passes} with one synchronize()"
    return (
        f"gradients cross the network {passes} times per optimizer step; unless the script reads them in between, "
        f"{remedy} would save {1 - 1 / passes:.0%} of their traffic"
    )


def foreign_traffic_notice(replicas_option: str | None) -> str:
    """Return the notice that most of a host's bytes are not decent-opt's. The option is for a sharded model."""
    notice = (
        "most of this host's traffic is not compressed. Likely causes are the optimizer's "
        "own collectives, expert or tensor parallelism across hosts, network storage and other programs. Keep expert "
        "and tensor parallel groups, and those of shard_group_size, inside hosts."
    )
    if replicas_option is None:
        return notice
    return f"{notice} If the model fits one host, {replicas_option} keeps the optimizer's collectives inside it."


def _slow_host_advice(slow: Sequence[HostTime], hosts: Sequence[HostTime], step: float, method: Method) -> str:
    places = format_hosts(slow)
    sentence = f"check the GPUs, the data loading and other programs on {places}; sending less would not help"
    rest = hosts[len(slow) :]
    step_of_rest = step - (slow[0].seconds - rest[0].seconds)
    ranks, ranks_of_rest = (sum(len(host.ranks) for host in group) for group in (hosts, rest))
    if ranks_of_rest * step <= _CLEAR_GAIN * ranks * step_of_rest:
        return sentence
    subject = "If the model fits, the" if method.has_weights else "The"
    return f"{sentence}. {subject} other ranks alone would probably train on more samples per second"


def _remedy(method: Method, usage: Usage, share: float, is_latency: bool) -> str:
    has_rounds = method.is_tunable and usage not in (Usage.HOOK, Usage.HOROVOD)
    if method.algorithm in _QUANTIZED and (share < _VERY_SLOW or not has_rounds or method.is_lossless):
        return _ACCUMULATE if is_latency else _remedy_without_local_steps(method, usage)
    if method.algorithm == "blocks" and not is_latency:
        return f"try {usage.spell(algorithm='allreduce')} instead, which sends 4 bits per parameter"
    if not has_rounds or method.bits is None:
        return _ACCUMULATE
    options = usage.spell(algorithm="cpd", period="auto")  # Without a period, a high rate would keep the all-reduce.
    if method.algorithm in _QUANTIZED and usage in (Usage.LAUNCHER, Usage.ENABLE, Usage.RAY):
        options += " with the Trainer or `decentralize`"
    if method.algorithm in _QUANTIZED and not is_latency and (sparse := _sparse_options(method, usage)):
        return (
            f"{_ACCUMULATE}, or if you fine-tune, try {sparse}, which keeps the replicas identical. "
            f"Otherwise try {options}, {_CPD} (docs/choose.md)"
        )
    return f"{_ACCUMULATE}, or try {options}, {_CPD} (docs/choose.md)"


def _remedy_without_local_steps(method: Method, usage: Usage) -> str:
    """Return the remedies for steps of the all-reduce or of `sparse` that mostly wait for the network."""
    if (options := _sparse_options(method, usage)) is None:
        return _ACCUMULATE
    effect = "sends less" if method.has_weights else "in fine-tuning sends less, mostly while the next step computes,"
    return f"{_ACCUMULATE}, or try {options}, which {effect} but may raise the loss (docs/sparse.md)"


def _sparse_options(method: Method, usage: Usage) -> str | None:
    """Return the options with which `sparse` may send less than the method does, if there are any."""
    if method.is_lossless or method.bits is None or method.adapts:
        return None
    is_whole = method.bits > 1
    if method.has_weights and not is_whole:
        stronger = usage.spell(algorithm="sparse", tau=0.25, weight_share=min(method.weight_share, 0.05))
        return stronger if method.slices < 4 else None
    if method.slices >= MOST_SLICES_OF_REPLICAS:
        return None
    is_fixed = method.algorithm == "sparse" and not method.has_weights  # The preset knows what the rate allows.
    return usage.spell(algorithm="sparse", tau="auto") if is_fixed else usage.spell(algorithm="sparse")
