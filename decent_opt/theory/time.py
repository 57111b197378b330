"""Formulas and constants for the time of a training step when workers communicate over a link.

    without a network           t = step
    DDP, gradients              t = max(step + last bucket, time before the last backward pass + all buckets) + codec
    a blocking round            t = step + (transfer + codec) / p
    an overlapped round, FSDP   t = max(step, transfer / p) + codec / p

    transfer = bytes / rate + (messages one after the other) latency       of an all-reduce: `collectives`
    codec    = processor time to encode, decode and mix, counted in copies of the model

Bytes are those that leave a host through its network card, whichever of its ranks sends them. Plain arithmetic on
floats: no tensors and no torch. "Measured" means: 4 emulated hosts on two cores, 5.0 million float32 parameters, a step
of 0.275 s whose computation sleeps, links of 100 Mbit/s (1 ms one way) and 1 Gbit/s (0.2 ms); `benchmarks/speed.py`.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Literal

from decent_opt.theory.collectives import Group, all_reduce

FLOAT32 = 4  # bytes
BFLOAT16 = 2

# Payload over nominal rate. Headers leave 0.956 (1448 of 1514 bytes); rounds and all-reduces got 0.86 to 0.90 of
# 100 Mbit/s, measured. So did NCCL of 100 Gbit/s InfiniBand (Oneflow-Inc/DLPerf, BERT on 4 hosts of 8 V100).
LINK_SHARE = 0.87

# Bytes per second through a host's sockets, however fast its card is: 16 hosts of 8 V100 on 100 Gbit/s, without RDMA
# (tutorials.baguasys.com/benchmark, PyTorch-DDP). NCCL_NSOCKS_PERTHREAD and NCCL_SOCKET_NTHREADS can raise it.
SOCKETS = 2.9e9

# DDP sends a bucket of 25 MiB as soon as it is full (`bucket_cap_mb`), so only the last one has to wait for the end of
# the backward pass, which takes two thirds of a step (two multiplications by each weight; the forward pass has one).
BUCKET = 25 * 2**20
FORWARD = 1 / 3

# Bytes per second at which a model is copied. One core: 5.0 million float32 in 3.8 ms, measured. A GPU: half of the
# 600 GB/s of its memory (an A10's data sheet; a copy reads and writes), not measured.
CPU_COPIES, GPU_COPIES = 5.3e9, 300e9

# Steps to DDP's loss double for each of these losses that a method ends above it: what one of 4 workers alone, with a
# quarter of the data, ends higher is worth two of them (benchmarks/studies.py has it for each task).
PER_DOUBLING = 0.264


@dataclass(frozen=True)
class Job:
    """A training job and the GPUs that run it.

    Attributes:
        workers: The number of ranks, each with one GPU.
        parameters: The size of the whole model.
        step: The seconds per optimizer step of one host alone, including its internal communication.
        gpus_per_host: The ranks that share one network card.
        optimizer: "adamw" or "sgd".
        steps: The length of the run.
        pretrained: Whether the model is fine-tuned.
        activations: The bytes of activations per GPU.
        trainer: Whether the script uses the Hugging Face Trainer or Accelerate.
        precision: "fp32", "bf16-mixed" (float32 weights, bfloat16 compute) or "bf16" (bfloat16 weights).
        eight_bit: Whether the optimizer stores its moments in 8 bits.
        adapters: The number of LoRA parameters, which are float32 as in PEFT. With 0, the whole model is trained.
        accumulation: The micro-batches per optimizer step.
        single_host: Whether all GPUs are in one machine. Each then counts as a host, and the link is the machine's bus.
    """

    workers: int
    parameters: float
    step: float
    gpus_per_host: int = 1
    optimizer: str = "adamw"
    steps: int = 10_000
    pretrained: bool = False
    activations: float = 0.0
    trainer: bool = False
    precision: str = "fp32"
    eight_bit: bool = False
    adapters: float = 0.0
    accumulation: int = 1
    single_host: bool = False

    @property
    def trained(self) -> float:
        """The number of parameters that are trained and exchanged."""
        return self.adapters or self.parameters

    @property
    def nbytes(self) -> float:
        """The bytes of the trained parameters in float32, the unit of message sizes and of our own state."""
        return FLOAT32 * self.trained

    @property
    def trains_in_bf16(self) -> bool:
        """Whether the trained parameters, and so their gradients, are stored in bfloat16."""
        return self.precision == "bf16" and not self.adapters

    @property
    def gradient_bytes(self) -> float:
        """The bytes of the gradients."""
        return (BFLOAT16 if self.trains_in_bf16 else FLOAT32) * self.trained

    @property
    def weight_bytes(self) -> float:
        """The bytes of all weights, including frozen ones."""
        return (BFLOAT16 if self.precision == "bf16" else FLOAT32) * self.parameters + FLOAT32 * self.adapters

    @property
    def gathered_bytes(self) -> float:
        """The bytes of all weights in the compute dtype, in which FSDP and ZeRO-3 all-gather them."""
        return (FLOAT32 if self.precision == "fp32" else BFLOAT16) * (self.parameters + self.adapters)

    @property
    def scattered_bytes(self) -> float:
        """The bytes of the gradients in the compute dtype, in which FSDP and ZeRO-3 reduce them by default."""
        return (FLOAT32 if self.precision == "fp32" else BFLOAT16) * self.trained

    @property
    def fsdp_bytes(self) -> float:
        """The bytes of FSDP's collectives per step: two all-gathers and a reduce-scatter for each micro-batch."""
        return self.accumulation * (2 * self.gathered_bytes + self.scattered_bytes)

    @property
    def hosts(self) -> int:
        """How many hosts there are."""
        return self.workers // self.gpus_per_host


@dataclass(frozen=True)
class Link:
    """What connects a host with the others, and the ranks inside it.

    Attributes:
        rate: bytes of payload per second that it sends while it receives as many.
        latency: seconds that a short message takes, one way.
        all_reduce_rate: the same as `rate` in an all-reduce, where that differs.
        inside: bytes per second between the ranks of a host.
        trees: may an all-reduce take a tree? NCCL's may, gloo has rings only.
    """

    rate: float
    latency: float
    all_reduce_rate: float | None = None
    inside: float = math.inf
    trees: bool = False

    @classmethod
    def nominal(
        cls, bits: float, latency: float, inside: float = math.inf, rdma: bool = False, trees: bool = False
    ) -> Link:
        """A link that is sold with so many bits per second; with RDMA all-reduces do not go through sockets."""
        payload = LINK_SHARE * bits / 8
        sockets = min(payload, SOCKETS)
        return cls(sockets, latency, payload if rdma else sockets, inside, trees)


@dataclass(frozen=True)
class Processor:
    """What encodes and decodes.

    Attributes:
        copies: bytes per second at which it copies a model.
        crowd: workers per core, if they are more than one: rounds that wait have all of them compute at once.
        memory: bytes of a GPU; infinite for a CPU.
    """

    copies: float = GPU_COPIES
    crowd: float = 1.0
    memory: float = math.inf

    @property
    def is_gpu(self) -> bool:
        """Whether the counted costs of a GPU apply (`overhead.py`)."""
        return self.memory < math.inf


@dataclass(frozen=True)
class Exchange:
    """What a worker does besides training.

    Attributes:
        sent: bytes that leave its host in one exchange; of an all-reduce those of a ring.
        messages: how many, or how many all-reduces, have to follow one another.
        codec: processor time, in copies of the model.
        when: "backward": during DDP's backward pass; "waits": after the step; "hides": during the next steps.
        period: steps per exchange.
        all_reduce: is it one?
        group: of an all-reduce, the ranks that take part; None: all.
        bucket: bytes of the model that are sent at once, where the next ones wait for them.
        in_step: workers that begin their steps at the same time, because DDP averages gradients among them.
        same_backend: whether its messages use the backend of DDP's all-reduce, and with it RDMA, instead of sockets.
    """

    sent: float
    messages: int
    codec: float
    when: Literal["backward", "waits", "hides"]
    period: int = 1
    all_reduce: bool = False
    group: Group | None = None
    bucket: float = BUCKET
    in_step: int = 1
    same_backend: bool = False


def seconds_per_step(job: Job, link: Link, processor: Processor, exchange: Exchange) -> float:
    """The mean time of a training step; see the formulas above."""
    codec = exchange.codec * job.nbytes / processor.copies
    if exchange.when == "hides":  # workers get out of step with each other, and seldom compute at once
        codec *= max(1.0, processor.crowd * exchange.in_step / job.workers)
        return with_rounds(job.step, transfer(job, link, exchange), codec, exchange.period, hides=True)
    codec *= processor.crowd
    reduced = job.gradient_bytes if exchange.when == "backward" else job.nbytes
    buckets = max(1.0, reduced / exchange.bucket)
    bucket = transfer(job, link, exchange, buckets)
    if exchange.when == "waits":
        return with_rounds(job.step, buckets * bucket, codec, exchange.period, hides=False)
    last_backward = (1 - FORWARD) * job.step / job.accumulation  # earlier micro-batches run under `no_sync`
    return max(job.step + bucket, job.step - last_backward + buckets * bucket) + codec


def with_rounds(step: float, way: float, codec: float, period: int, hides: bool) -> float:
    """The mean time of a step where every `period`-th one begins a round.

    Args:
        way: seconds that its messages take.
        codec: seconds that the processor takes for it.
        hides: do messages travel during the next steps?
    """
    return (max(step, way / period) if hides else step + way / period) + codec / period


def transfer(job: Job, link: Link, exchange: Exchange, parts: float = 1.0) -> float:
    """Seconds until a part of an exchange is there."""
    sent = exchange.sent / parts
    if not exchange.all_reduce:
        rate = (link.all_reduce_rate or link.rate) if exchange.same_backend else link.rate
        return sent / rate + exchange.messages * link.latency
    group = exchange.group or Group(job.hosts, job.gpus_per_host)
    rate = min(link.all_reduce_rate or link.rate, link.inside) if group.hosts > 1 else link.inside
    return exchange.messages * all_reduce(sent / exchange.messages, group, rate, link.latency, link.trees)


def steps_to_equal_loss(excess: float, per_doubling: float = PER_DOUBLING) -> float:
    """Steps to DDP's loss over DDP's steps, for a method that ends so much higher after equal steps.

    The loss falls with the logarithm of the steps, on the line through DDP and one worker alone.
    """
    return float(2 ** (excess / per_doubling))
