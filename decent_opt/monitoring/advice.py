"""Advise on the options of a run, from its measured costs."""

from __future__ import annotations

from decent_opt.config.switches import Switch
from decent_opt.monitoring.engine_info import DDP, EngineInfo
from decent_opt.monitoring.estimate import (
    REPLICATED,
    SLOW,
    Assumptions,
    Costs,
    Method,
    Usage,
    baseline,
    lost_to_bandwidth,
    speedup,
)
from decent_opt.monitoring.measurement import Measurement

NEGLIGIBLE = 0.05  # a share of the time that is not worth any compression
UNCERTAIN = 1.3  # an estimated speedup up to this may be none at all
VERY_SLOW = 0.5  # from this share of the time lost to the bandwidth, fewer bits are not enough
_STEADY_STEPS = 40  # overlapped steps that advice on sending less needs
_QUANTIZED = ("allreduce", "sparse")


def advice_for_run(
    measurement: Measurement, method: Method, usage: Usage, info: EngineInfo, plain_sends_more: bool
) -> str | None:
    """Return the advice for a run that has timed steps, or None if its measurement supports none.

    Args:
        plain_sends_more: Whether the plain engine would send far more than was counted for it.
    """
    upper_bound = measurement.bandwidth.upper_bound()
    if upper_bound is None or measurement.seems_mostly_foreign:
        return None
    is_steady = measurement.steady.steps >= _STEADY_STEPS
    costs = measurement.steady if is_steady else measurement.timed
    seconds_per_byte = measurement.bandwidth.seconds_per_byte()
    hosts = measurement.network.machines or measurement.network.hosts
    if is_steady and (sentence := one_host_advice(method, usage, costs, hosts, seconds_per_byte)) is not None:
        return sentence
    # Nothing speaks for the plain engine if its bytes were not all counted, or if the run measures it anyway.
    if plain_sends_more or (_can_compare(method, usage) and Switch.COMPARE.is_on):
        if seconds_per_byte is None or not is_steady:
            return None
        return _bandwidth_advice(method, usage, costs, seconds_per_byte)
    if seconds_per_byte is not None:
        return advice(method, usage, costs, seconds_per_byte, is_steady, info, measurement.assumptions)
    # The bandwidth is unknown. Inside a host it is high enough for messages this small; otherwise assume the worst.
    if measurement.network.hosts > 1:
        return plain_ddp_advice(usage, costs, upper_bound, info)
    sentence = plain_ddp_advice(usage, costs, 0.0, info)
    return sentence and f"{sentence}. This holds only while all ranks are on one machine"


def advice(
    method: Method,
    usage: Usage,
    costs: Costs,
    seconds_per_byte: float,
    is_steady: bool,
    info: EngineInfo = DDP,
    assumptions: Assumptions = REPLICATED,
) -> str | None:
    """Return one piece of advice, or None if the measurement supports none.

    Args:
        is_steady: Whether later steps will wait as long as these. If not, only the bandwidth itself is judged.
    """
    if (sentence := plain_ddp_advice(usage, costs, seconds_per_byte, info)) is not None:
        return sentence
    if not is_steady:
        return None
    ratio = speedup(costs, seconds_per_byte, assumptions)
    plain = baseline(info.name)
    if ratio <= 1:
        return (
            f"{plain} is probably at least as fast, because its transfers would delay a step by no more than "
            f"decent-opt does; {_how_to_measure(method, usage)}"
        )
    sentence = _bandwidth_advice(method, usage, costs, seconds_per_byte)
    if sentence is None and ratio <= UNCERTAIN:
        return f"the estimated gain over {plain} is within the estimate's error; {_how_to_measure(method, usage)}"
    return sentence


def plain_ddp_advice(usage: Usage, costs: Costs, seconds_per_byte: float, info: EngineInfo = DDP) -> str | None:
    """Return the advice to use the plain engine if even without overlap it would be about as fast, or else None."""
    if costs.plain_bytes * seconds_per_byte > costs.codec_seconds + NEGLIGIBLE * costs.seconds:
        return None
    sentence = f"the network is fast enough for {baseline(info.name)} with this model"
    if info.may_have_added_replicas:  # Without decent-opt, the script may have no replicas, and send far more.
        return sentence
    how = "run the command without `decent-opt run`" if usage is Usage.LAUNCHER else "train without decent-opt"
    return f"{sentence}; {how}"


def one_host_advice(
    method: Method, usage: Usage, costs: Costs, hosts: int, seconds_per_byte: float | None
) -> str | None:
    """Return the advice to use one host if it would compute the batches of all hosts sooner, or else None."""
    compute = max(0.0, costs.seconds - costs.wait_seconds - costs.codec_seconds)
    if hosts < 2 or (1 + NEGLIGIBLE) * hosts * compute >= costs.seconds:
        return None
    condition = "if the model fits one host, " if method.has_weights else ""
    sentence = (
        f"{condition}one host with {hosts} times the gradient accumulation would probably be faster, because the "
        f"{hosts} hosts compute only {compute / costs.seconds:.0%} of the time"
    )
    remedy = None if seconds_per_byte is None else _bandwidth_advice(method, usage, costs, seconds_per_byte)
    return f"{sentence}. With all hosts, {remedy or 'use more tokens per step'}"


def foreign_traffic_notice(replicas_option: str | None) -> str:
    """Return the notice that most of a host's bytes are not decent-opt's. The option is for a sharded model."""
    notice = (
        "most of this host's traffic is not compressed, so no speedup is estimated. Likely causes are the optimizer's "
        "own collectives, expert or tensor parallelism across hosts, network storage and other programs. Keep expert "
        "and tensor parallel groups, and those of shard_group_size, inside hosts."
    )
    if replicas_option is None:
        return notice
    return f"{notice} If the model fits one host, {replicas_option} keeps the optimizer's collectives inside it."


def remedies_for_waiting(method: Method, usage: Usage) -> str:
    """Return the remedies for steps of the all-reduce or of `sparse` that mostly wait for the network."""
    accumulate = "use more gradient accumulation"
    if method.is_lossless or method.bits is None or method.adapts:
        return accumulate
    if method.bits > 1:  # whole gradients
        options = "compression=SparseCompression()" if usage is Usage.HOROVOD else usage.spell(algorithm="sparse")
    elif method.has_weights and method.slices < 4:  # Replicas tolerate less delay.
        options = usage.spell(algorithm="sparse", tau=0.25, weight_share=min(method.weight_share, 0.05))
    else:
        return accumulate
    return f"{accumulate}, or try {options}, which sends less but may raise the loss (docs/sparse.md)"


def _can_compare(method: Method, usage: Usage) -> bool:
    return method.algorithm in _QUANTIZED and method.can_pause and usage in (Usage.LAUNCHER, Usage.ENABLE, Usage.RAY)


def _how_to_measure(method: Method, usage: Usage) -> str:
    if not _can_compare(method, usage):
        return "time a few steps without decent-opt to be sure"
    switch = "`decent-opt run --compare`" if usage is Usage.LAUNCHER else f"{Switch.COMPARE.value}=1"
    return f"{switch} measures both and keeps the faster one"


def _bandwidth_advice(method: Method, usage: Usage, costs: Costs, seconds_per_byte: float) -> str | None:
    lost = lost_to_bandwidth(costs, seconds_per_byte) / costs.seconds
    if lost < (VERY_SLOW if method.is_lossless else SLOW):
        return None
    remedy = _remedy(method, usage, lost)
    return None if remedy is None else f"bandwidth limits this run; {remedy}"


def _remedy(method: Method, usage: Usage, lost: float) -> str | None:
    has_rounds = method.is_tunable and usage not in (Usage.HOOK, Usage.HOROVOD)
    if method.algorithm == "blocks":
        return f"try {usage.spell(algorithm='allreduce')} instead, which sends 4 bits per parameter"
    if method.algorithm == "allreduce" and lost < VERY_SLOW and method.bits != 2:
        return f"try {usage.spell(bits=2)}, which sends less at a slightly higher loss"
    if method.algorithm in _QUANTIZED and (not has_rounds or method.is_lossless or method.has_weights):
        return remedies_for_waiting(method, usage)
    if not has_rounds or method.bits is None:
        return None
    fits = "which sends only what the network can carry"
    caveat = "but may need more steps (docs/choose.md)"
    if method.algorithm == "cpd":
        return f"try {usage.spell(algorithm='cpd', period='auto')}, {fits}, {caveat}"
    change = f"try {usage.spell(algorithm='cpd')} instead, {fits} while the next steps compute, {caveat}"
    return f"use more gradient accumulation, or {change}" if method.algorithm in _QUANTIZED else change
