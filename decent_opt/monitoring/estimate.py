"""Estimate the plain engine's speed from the measured costs of a run. Nothing here reads a clock.

    t  seconds of training            w  of these, seconds spent waiting for messages
    c  seconds in the codec           e  seconds that the sent bytes take at the measured bandwidth
    P  seconds that the bytes of a plain all-reduce would take at that bandwidth

Only min(w, e) is charged to the bandwidth. The rest of w is latency or a slower peer, for which any engine would wait.
With the compute k = (1 - x) (t - c - w), the engine is estimated to take k + w - min(w, e) + max(0, P - o k). The last
term is its exposed transfer time. `Assumptions` holds x and o, which no run measures.

Collectives inside the host stay part of k. The engine has them too, and how much of ours overlaps is not measured.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass, fields
from enum import Enum

import torch.distributed as dist
from torch import Tensor

from decent_opt.config.layers import Priority
from decent_opt.config.merge import updated_source
from decent_opt.config.method import REQUESTED

BACKWARD_SHARE = 2 / 3  # of a step's compute
SHARDED_EXTRA_WORK = 0.1  # of a step's compute, for checksums and the cache's copies. It is assumed, not measured.
SLOW = 0.2  # from this share of the time lost to the bandwidth, sending less is advised


class Usage(Enum):
    """How the user passes options, so that advice can be typed as it stands."""

    KEYWORDS = "{keywords}"
    HOOK = "QuantizedState({keywords})"
    HOROVOD = "quantize_gradients(optimizer, {keywords})"
    TRAINER = "decent_opt={json}"
    CONFIG = "config={json}"
    DEEPSPEED = '"decent_opt": {json} in DeepSpeed\'s config'
    ENABLE = "decent_opt.enable('{json}')"
    RAY = "DECENT_OPT_CONFIG='{json}' in Ray's env_vars"
    LAUNCHER = "decent-opt run --config '{json}'"

    def spell(self, **options: object) -> str:
        """Return these options as this user would type them, with the current ones that pasting would replace."""
        replaced = {Usage.LAUNCHER: Priority.COMMAND, Usage.ENABLE: Priority.ENABLE, Usage.RAY: Priority.VARIABLE}
        if self in replaced:
            options = updated_source(replaced[self], options)
        if self is Usage.LAUNCHER and list(options) == ["algorithm"]:
            return f"decent-opt run --config {options['algorithm']}"
        keywords = ", ".join(f"{name}={json.dumps(value)}" for name, value in options.items())
        return self.value.format(keywords=keywords, json=json.dumps(options))

    def spell_off(self) -> str:
        """Return how a user of the launcher or of `enable` turns decent-opt off."""
        return "decent-opt run --config off" if self is Usage.LAUNCHER else self.value.format(json="off")


@dataclass(frozen=True)
class Method:
    """The method of a run, as far as the report needs to know it.

    Attributes:
        algorithm: A key of `config.method.TITLES`.
        bits: The nominal size of a message per parameter and step. None if the period varies with the network.
        reason: Why the run uses this method, as the clause after "because".
        is_tunable: Whether the optimizer supports `cpd`, as far as that is known.
        is_lossless: Whether the user has ruled out quantization, so that `bits` does not apply.
        has_gradients: Whether the exchange had any dense gradient. If not, nothing was quantized.
        has_weights: Whether it had all-gathers of weights.
        can_pause: Whether the framework's own collectives can take over in mid-run, as `--compare` needs.
        slices: The number of steps in which a whole gradient is sent, by which `bits` is already divided.
        weight_share: The share of the weights that move in a step.
        adapts: Whether the run chooses those two.
    """

    algorithm: str
    bits: float | None
    reason: str = REQUESTED
    is_tunable: bool = True
    is_lossless: bool = False
    has_gradients: bool = True
    has_weights: bool = False
    can_pause: bool = True
    slices: int = 1
    weight_share: float = 1.0
    adapts: bool = False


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


@dataclass(frozen=True)
class Assumptions:
    """What the estimate assumes about a run.

    Attributes:
        overlap: The share of the compute behind which the plain engine hides its transfers. The default is the whole
            backward pass, which errs in its favor, most of all with gradient accumulation.
        extra_work: The share of the compute that is decent-opt's own work, other than the codec.
        has_rings: Whether the plain engine sends no more than ring collectives do.
    """

    overlap: float = BACKWARD_SHARE
    extra_work: float = 0.0
    has_rings: bool = True


REPLICATED = Assumptions()
SHARDED = Assumptions(extra_work=SHARDED_EXTRA_WORK)
# Without streams, each of the engine's collectives blocks, and gloo's reduce-scatter is a whole all-reduce.
SHARDED_WITH_GLOO = Assumptions(overlap=0.0, extra_work=SHARDED_EXTRA_WORK, has_rings=False)


def assumptions_for(is_sharded: bool) -> Assumptions:
    """Return the assumptions for a model of this process. Call it while the process group exists."""
    if not is_sharded:
        return REPLICATED
    return SHARDED_WITH_GLOO if dist.is_initialized() and "nccl" not in dist.get_backend() else SHARDED


def baseline(engine: str | None) -> str:
    """Return the name of what a run is compared with."""
    return "a plain all-reduce" if engine is None else f"plain {engine}"


def share_in_16_bits(parameters: Iterable[Tensor]) -> float:
    """Return the share of their bytes that these parameters' gradients take after a cast to 16 bits."""
    trained = [parameter for parameter in parameters if parameter.requires_grad]
    return sum(2 * p.numel() for p in trained) / max(1, sum(p.nbytes for p in trained))


def speedup(costs: Costs, seconds_per_byte: float, assumptions: Assumptions = REPLICATED) -> float:
    """Return the estimated time of the same steps with the plain engine, divided by their measured time."""
    compute = (1 - assumptions.extra_work) * max(0.0, costs.seconds - costs.wait_seconds - costs.codec_seconds)
    other_waits = costs.wait_seconds - lost_to_bandwidth(costs, seconds_per_byte)
    exposed = max(0.0, costs.plain_bytes * seconds_per_byte - assumptions.overlap * compute)
    return (compute + other_waits + exposed) / costs.seconds


def lost_to_bandwidth(costs: Costs, seconds_per_byte: float) -> float:
    """Return the seconds of waiting that the bandwidth explains."""
    return min(costs.wait_seconds, costs.sent_bytes * seconds_per_byte)
