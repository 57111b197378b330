"""What the measured costs of a run say about the plain engine and other options. Nothing here reads a clock.

    t  seconds of training            w  of these, seconds spent waiting for messages
    c  seconds in the codec           e  seconds that the sent bytes take at the measured bandwidth
    P  seconds that the bytes of a plain all-reduce would take at that bandwidth

Only min(w, e) is charged to the bandwidth. The rest of w is latency or a slower peer, for which any engine would wait.
With r = t - c - min(w, e), the engine is estimated to take r + max(0, P - 2 (t - c - w) / 3): it may overlap its
all-reduce with the whole backward pass, which errs in its favor.

Collectives inside the host stay part of r. The engine has them too, and how much of ours overlaps is not measured.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass, fields
from enum import Enum

from torch import Tensor

from decent_opt.config.method import REQUESTED

BACKWARD_SHARE = 2 / 3  # of a step's compute
NEGLIGIBLE = 0.05  # a share of the time that is not worth any compression
SLOW = 0.2  # from this share of the time lost to the bandwidth, sending less is advised
VERY_SLOW = 0.5  # from this one, fewer bits are not enough
ONEBIT_RATIO = 10  # a method that saves more than this factor gains little from the 1-bit sync


class Usage(Enum):
    """How the user passes options, so that advice can be typed as it stands."""

    KEYWORDS = "{keywords}"
    HOOK = "QuantizedState({keywords})"
    HOROVOD = "quantize_gradients(optimizer, {keywords})"
    TRAINER = "decent_opt={json}"
    CONFIG = "config={json}"
    DEEPSPEED = '"decent_opt": {json} in DeepSpeed\'s config'
    ENABLE = "decent_opt.enable('{json}')"
    LAUNCHER = "decent-opt run --config '{json}'"

    def spell(self, **options: object) -> str:
        """Return these options as this user would type them."""
        if self is Usage.LAUNCHER and list(options) == ["algorithm"]:
            return f"decent-opt run --config {options['algorithm']}"
        keywords = ", ".join(f"{name}={json.dumps(value)}" for name, value in options.items())
        return self.value.format(keywords=keywords, json=json.dumps(options))


@dataclass(frozen=True)
class Method:
    """The method of a run, as far as the report needs to know it.

    Attributes:
        algorithm: A key of `config.method.TITLES`.
        bits: The nominal size of a message per parameter and step. None if the period varies with the network.
        reason: Why the run uses this method, as the clause after "because".
        is_tunable: Whether the optimizer supports the 1-bit sync and `period="auto"`, as far as that is known.
        is_lossless: Whether the user has ruled out quantization, so that `bits` does not apply.
        has_gradients: Whether the exchange had any dense gradient. If not, nothing was quantized.
        has_weights: Whether it had all-gathers of weights.
    """

    algorithm: str
    bits: float | None
    reason: str = REQUESTED
    is_tunable: bool = True
    is_lossless: bool = False
    has_gradients: bool = True
    has_weights: bool = False


@dataclass
class Costs:
    """The bytes and seconds of some steps on one rank. `plain_bytes` is what ring collectives would have sent."""

    steps: int = 0
    seconds: float = 0.0
    wait_seconds: float = 0.0
    codec_seconds: float = 0.0
    sent_bytes: int = 0
    plain_bytes: int = 0
    host_seconds: float = 0.0

    def include(self, other: Costs) -> None:
        """Add other costs to these."""
        for field in fields(self):
            setattr(self, field.name, getattr(self, field.name) + getattr(other, field.name))

    def since(self, earlier: Costs) -> Costs:
        """Return what these costs have in addition to earlier ones."""
        return Costs(*(max(0, getattr(self, field.name) - getattr(earlier, field.name)) for field in fields(self)))

    @property
    def wait_share(self) -> float:
        """The share of the time that was spent waiting for messages."""
        return min(1.0, self.wait_seconds / self.seconds)

    @property
    def host_share(self) -> float:
        """The share of the time in which collectives ran inside the host, overlapped with compute or not."""
        return min(1.0, self.host_seconds / self.seconds)


def baseline(engine: str | None) -> str:
    """Return the name of what a run is compared with."""
    return "a plain all-reduce" if engine is None else f"plain {engine}"


def share_in_16_bits(parameters: Iterable[Tensor]) -> float:
    """Return the share of their bytes that these parameters' gradients take after a cast to 16 bits."""
    trained = [parameter for parameter in parameters if parameter.requires_grad]
    return sum(2 * p.numel() for p in trained) / max(1, sum(p.nbytes for p in trained))


def speedup(costs: Costs, seconds_per_byte: float) -> float:
    """Return the estimated time of the same steps with a plain all-reduce, divided by their measured time."""
    compute = max(0.0, costs.seconds - costs.wait_seconds - costs.codec_seconds)
    other_waits = costs.wait_seconds - _lost_to_bandwidth(costs, seconds_per_byte)
    exposed = max(0.0, costs.plain_bytes * seconds_per_byte - BACKWARD_SHARE * compute)
    return (compute + other_waits + exposed) / costs.seconds


def advice(
    method: Method, usage: Usage, costs: Costs, seconds_per_byte: float, is_steady: bool, engine: str | None = "DDP"
) -> str | None:
    """Return one piece of advice, or None if the measurement supports none.

    Args:
        is_steady: Whether later steps will wait as long as these. If not, only the bandwidth itself is judged.
        engine: As in `RunReport`.
    """
    if (sentence := plain_ddp_advice(usage, costs, seconds_per_byte, engine)) is not None:
        return sentence
    lost = _lost_to_bandwidth(costs, seconds_per_byte) / costs.seconds
    if not is_steady or lost < SLOW or method.is_lossless:
        return None
    remedy = _remedy(method, usage, costs, lost)
    return None if remedy is None else f"bandwidth limits this run; {remedy}"


def plain_ddp_advice(usage: Usage, costs: Costs, seconds_per_byte: float, engine: str | None = "DDP") -> str | None:
    """Return the advice to use the plain engine if its messages would cost hardly more than the codec, or else None."""
    if costs.plain_bytes * seconds_per_byte > costs.codec_seconds + NEGLIGIBLE * costs.seconds:
        return None
    sentence = f"the network is fast enough for {baseline(engine)} with this model"
    if engine in (None, "HSDP"):  # Without decent-opt, the script may have no replicas, and send far more.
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


def _lost_to_bandwidth(costs: Costs, seconds_per_byte: float) -> float:
    return min(costs.wait_seconds, costs.sent_bytes * seconds_per_byte)
