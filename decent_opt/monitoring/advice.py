"""Advise on the options of a run, from its measured costs."""

from __future__ import annotations

from decent_opt.monitoring.engine_info import DDP, EngineInfo
from decent_opt.monitoring.estimate import SLOW, Costs, Method, Usage, baseline, lost_to_bandwidth
from decent_opt.monitoring.measurement import Measurement

NEGLIGIBLE = 0.05  # a share of the time that is not worth any compression
VERY_SLOW = 0.5  # from this share of the time lost to the bandwidth, fewer bits are not enough
ONEBIT_RATIO = 10  # a method that saves more than this factor gains little from the 1-bit sync
_STEADY_STEPS = 40  # overlapped steps that advice on sending less needs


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
    if plain_sends_more and (seconds_per_byte is None or plain_ddp_advice(usage, costs, seconds_per_byte)):
        return None  # The network may not be fast enough for the bytes that were not counted.
    if seconds_per_byte is not None:
        return advice(method, usage, costs, seconds_per_byte, is_steady, info)
    # The bandwidth is unknown. Inside a host it is high enough for messages this small; otherwise assume the worst.
    return plain_ddp_advice(usage, costs, 0.0 if measurement.network.hosts == 1 else upper_bound, info)


def advice(
    method: Method, usage: Usage, costs: Costs, seconds_per_byte: float, is_steady: bool, info: EngineInfo = DDP
) -> str | None:
    """Return one piece of advice, or None if the measurement supports none.

    Args:
        is_steady: Whether later steps will wait as long as these. If not, only the bandwidth itself is judged.
    """
    if (sentence := plain_ddp_advice(usage, costs, seconds_per_byte, info)) is not None:
        return sentence
    lost = lost_to_bandwidth(costs, seconds_per_byte) / costs.seconds
    if not is_steady or lost < SLOW or method.is_lossless:
        return None
    remedy = _remedy(method, usage, costs, lost)
    return None if remedy is None else f"bandwidth limits this run; {remedy}"


def plain_ddp_advice(usage: Usage, costs: Costs, seconds_per_byte: float, info: EngineInfo = DDP) -> str | None:
    """Return the advice to use the plain engine if its messages would cost hardly more than the codec, or else None."""
    if costs.plain_bytes * seconds_per_byte > costs.codec_seconds + NEGLIGIBLE * costs.seconds:
        return None
    sentence = f"the network is fast enough for {baseline(info.name)} with this model"
    if info.may_have_added_replicas:  # Without decent-opt, the script may have no replicas, and send far more.
        return sentence
    how = "run the command without `decent-opt run`" if usage is Usage.LAUNCHER else "train without decent-opt"
    return f"{sentence}; {how}"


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


def _remedy(method: Method, usage: Usage, costs: Costs, lost: float) -> str | None:
    has_rounds = method.is_tunable and usage not in (Usage.HOOK, Usage.HOROVOD)
    onebit = f"with Adam or momentum SGD, try {usage.spell(algorithm='onebit')} instead, which sends 1 bit"
    onebit += " per parameter while the next step computes"
    if method.algorithm == "blocks":
        return f"try {usage.spell(algorithm='allreduce')} instead, which sends 4 bits per parameter"
    if method.algorithm == "allreduce":
        if has_rounds and (lost >= VERY_SLOW or method.bits == 2):
            return onebit
        if method.bits == 2:
            return None
        return f"try {usage.spell(bits=2)}, which sends less at a slightly higher loss"
    if not has_rounds or method.bits is None:
        return None
    if method.algorithm != "onebit" and costs.plain_bytes < ONEBIT_RATIO * costs.sent_bytes:
        return onebit
    options = usage.spell(algorithm=method.algorithm, period="auto")
    return f"try {options}, which sends only what the network can carry, at a higher loss per step"
