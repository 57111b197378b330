"""The GPU memory traffic and the launches that the sharded collectives add to one GPU's optimizer step.

The formulas agree with the counts of `python -m benchmarks.gpu_cost sharded` for FSDP2 and ZeRO-3. ZeRO-2 and
Megatron were not counted, and are assumed to launch as much as FSDP2, which Megatron does for one micro-batch only.
NCCL's memory traffic is left out, because the plain job has it too.
"""

from __future__ import annotations

from decent_opt.theory import host_memory
from decent_opt.theory.time import Job

CPU_PER_LAUNCH = 40e-6  # seconds, assumed to be about the quantized all-reduce's under DDP (`overhead.py`)
IDLE_CPU = 0.5  # the assumed share of a pass in which the framework's thread is free to launch more

# Both codecs' bytes per step and trained parameter, for this rank's shard and for each that it represents.
OWN_CODEC = 32
REPRESENTED_CODEC = 23

# Launches per layer and host: in every micro-batch, and once more per step.
FSDP2_LAUNCHES = 10, 17
ZERO3_LAUNCHES = 62, 75


def traffic(job: Job, lossless: bool, caches_on_host: bool) -> float:
    """Return the bytes that are read or written in GPU memory."""
    others = job.hosts - 1
    cache = host_memory.cache(job, lossless)
    copies = (cache.upload + cache.download) * (1 if caches_on_host else 2)

    # The rest is summed over all ranks. Every all-gather leaves a checksum of one shard per host.
    weights = job.hosts * job.all_gather_bytes
    if job.engine == "zero3":  # It copies its shard into each output, and checksums all shards before each pass.
        weights += 2 * job.all_gather_bytes + job.accumulation * job.gathered_bytes
    elif not job.replicates_weights:  # FSDP2's shards are packed and cast for that checksum.
        weights += job.accumulation * (job.weight_bytes + 2 * job.gathered_bytes)
    reduced = host_memory.held(job, lossless=True)
    gradients = job.reductions * (2 * reduced + others * (reduced + 2 * host_memory.held(job, lossless)))
    codecs = (OWN_CODEC + others * REPRESENTED_CODEC) * job.trained
    return copies + (weights + gradients + codecs) / job.workers


def launches(job: Job) -> float:
    """Return the number of kernels and copies."""
    layers = 32 * (job.parameters / 8e9) ** 0.42  # through the 32 and 80 layers of the counted models
    per_micro_batch, per_step = ZERO3_LAUNCHES if job.engine == "zero3" else FSDP2_LAUNCHES
    micro_batches = 1 if job.uses_megatron else job.accumulation
    return float(layers * job.hosts * (micro_batches * per_micro_batch + per_step))


def cpu_seconds(job: Job) -> float:
    """Return the time in which the training thread launches a step's work, including the framework's own."""
    return (1 - IDLE_CPU) * job.step + launches(job) * CPU_PER_LAUNCH
