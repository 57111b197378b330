"""What each method costs the device per exchange, apart from the network.

None of it has been timed on a GPU. For the quantized all-reduce, `gpu_costs.json` has what was counted on a simulated
GPU; `python -m benchmarks.gpu_cost --write` refreshes it. `COPIES` was measured on CPUs, and for the other methods the
planner scales it by the GPU's memory bandwidth.

The GPU memory traffic and the launches that the sharded collectives add to one GPU's optimizer step.

The formulas agree with the counts of `python -m benchmarks.gpu_cost sharded` for FSDP2 and ZeRO-3. ZeRO-2 and
Megatron were not counted, and are assumed to launch as much as FSDP2, which Megatron does for one micro-batch only.
NCCL's memory traffic is left out, because the plain job has it too.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from functools import cache
from importlib.resources import files
from typing import NamedTuple

from decent_opt.theory import host_memory
from decent_opt.theory.time import FLOAT32, Job

LAUNCH_SECONDS = 5e-6  # assumed CPU time of one kernel launch in the driver, which the counted CPU time leaves out

COPIES = {
    "ddp": 0.0,  # also HSDP and FSDP; their own costs are part of the step time
    # torch's hooks: the measured step minus the transfer, at two workers per core.
    "bf16": 7.0,
    "powersgd": 20.0,
    # It encodes and decodes about 1.5 times the model, at no more than 8 copies for the C kernels
    # (`benchmarks/codec.py`).
    "allreduce": 12.0,
    # Rounds were measured on a ring. A third and a fourth neighbor add a tenth, which is left out.
    "cpd": 5.0,
    "pd": 4.5,
}
"""The time to encode, decode and apply one exchange, in float32 copies of the trained parameters."""

SPARSE_COPIES = 5  # assumed, of the owned parameters: 1 to copy them, 2 to move them, and 2 for the carry
OUTER_MOMENTUM_COPIES = 3  # added to "pd" by `LocalAdamW`: half of the tensors that it reads and writes


@dataclass(frozen=True)
class Counted:
    """What the quantized all-reduce adds to one rank's step. Pairs are (training thread, message thread).

    Attributes:
        parameters: The parameters that the rank holds.
        bytes_per_parameter: The traffic in GPU memory.
        peak_bytes: The most GPU memory at any time.
    """

    model: str
    layout: str
    dtype: str
    parameters: int
    launches: list[int]
    syncs: list[int]
    cpu_seconds: list[float]
    bytes_per_parameter: float
    peak_bytes: int


class GpuCost(NamedTuple):
    """What a method adds to a step on one GPU.

    Attributes:
        copied_bytes: The memory traffic, as the size of a copy that has the same.
        host_seconds: The CPU time of the training thread.
        peak_bytes: The most GPU memory at any time.
    """

    copied_bytes: float
    host_seconds: float
    peak_bytes: float


@cache
def counted() -> tuple[Counted, ...]:
    """Return the rows of `gpu_costs.json`."""
    text = files("decent_opt.theory").joinpath("gpu_costs.json").read_text("utf-8")
    return tuple(Counted(**row) for row in json.loads(text))


def gpu_cost(nbytes: float, sharded: bool, in_bf16: bool) -> GpuCost:
    """Estimate the cost of the quantized all-reduce from the two counted models.

    It is proportional to the size below the smaller model, and follows the line through both above that.

    Args:
        nbytes: The bytes, in float32, of the trained parameters that the GPU holds.
    """
    wanted = "fsdp2" if sharded else "ddp", "bfloat16" if in_bf16 else "float32"
    small, large = (row for row in counted() if (row.layout, row.dtype) == wanted)
    parameters = nbytes / FLOAT32
    below = min(1.0, parameters / small.parameters)
    above = max(0.0, parameters - small.parameters) / (large.parameters - small.parameters)
    pairs = zip(_cost_of(small), _cost_of(large), strict=True)
    return GpuCost(*(below * low + above * max(0.0, high - low) for low, high in pairs))


def _cost_of(row: Counted) -> GpuCost:
    return GpuCost(
        copied_bytes=row.parameters * row.bytes_per_parameter / 2,  # a copy reads and writes
        host_seconds=row.cpu_seconds[0] + row.launches[0] * LAUNCH_SECONDS,
        peak_bytes=row.peak_bytes,
    )


# -- the sharded collectives -------------------------------------------------------------------------------------------

CPU_PER_LAUNCH = 40e-6  # seconds, assumed to be about the quantized all-reduce's under DDP (`overhead.py`)
IDLE_CPU = 0.5  # the assumed share of a pass in which the framework's thread is free to launch more

# Both codecs' bytes per step and trained parameter, for this rank's shard and for each that it represents.
OWN_CODEC = 32
REPRESENTED_CODEC = 23

# Launches per layer: in every micro-batch, and once more per step. Each has a constant, a term per host, and one per
# 250M parameters of the layer. They are fitted to 8B on 2 and 8 hosts, and 70B on 4.
FSDP2_LAUNCHES = (4.3, 4.6, 3.4), (0.0, 7.6, 10.0)
ZERO3_LAUNCHES = (62.0, 2.5, 16.0), (0.0, 67.0, 0.0)


def traffic(job: Job, lossless: bool, caches_on_host: bool) -> float:
    """Return the bytes that are read or written in GPU memory."""
    others = job.hosts - 1
    cache = host_memory.cache(job, lossless)
    copies = (cache.upload + cache.download) * (1 if caches_on_host else 2)

    # The rest is summed over all ranks. Every all-gather leaves a checksum of one shard per host.
    weights = job.hosts * job.all_gather_bytes
    if job.engine == "zero3":  # It copies its shards once per step, and checksums all shards before each pass.
        weights += (2 + job.accumulation) * job.gathered_bytes
    elif not job.replicates_weights:  # FSDP2's shards are packed and cast for that checksum, and to be sent ahead.
        weights += job.accumulation * job.gathered_bytes
        weights += (job.accumulation + 1) * (job.weight_bytes + job.gathered_bytes)
    reduced = host_memory.held(job, lossless=True)
    gradients = job.reductions * (2 * reduced + others * (reduced + 2 * host_memory.held(job, lossless)))
    codecs = (OWN_CODEC + others * REPRESENTED_CODEC) * job.trained
    return copies + (weights + gradients + codecs) / job.workers


def launches(job: Job) -> float:
    """Return the number of kernels and copies."""
    layers = 32 * (job.parameters / 8e9) ** 0.42  # through the 32 and 80 layers of the counted models
    size = job.parameters / layers / 250e6
    terms = ZERO3_LAUNCHES if job.engine == "zero3" else FSDP2_LAUNCHES
    per_micro_batch, per_step = (fixed + per_host * job.hosts + per_size * size for fixed, per_host, per_size in terms)
    micro_batches = 1 if job.uses_megatron else job.accumulation
    return float(layers * (micro_batches * per_micro_batch + per_step))


def cpu_seconds(job: Job) -> float:
    """Return the time in which the training thread launches a step's work, including the framework's own."""
    return (1 - IDLE_CPU) * job.step + launches(job) * CPU_PER_LAUNCH
