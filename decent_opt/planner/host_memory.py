"""What a job keeps in host memory, and what it copies over PCIe: the weight cache, offloaded state and `cpd`'s copies.

All sizes are bytes per GPU. The cache's formulas agree with a real GPU's memory and an emulated GPU's copies.
Those for offloading follow the frameworks' documented layouts, and have not been compared with a run.
"""

from __future__ import annotations

from typing import NamedTuple

from decent_opt.planner import memory
from decent_opt.planner.job import BFLOAT16, Job
from decent_opt.planner.message_sizes import weight_bits

MAX_MICRO_BATCHES = 128  # after which quantized gradients are sent, as in `allreduce/sharded/held.py`
KEPT_BYTES = 2**27  # of encoded weight differences, as in `allreduce/sharded/differences.py`
KEPT_SHARE = 0.25  # of the shard, if that is less
AVERAGE_MASKS = 0.5  # bytes per parameter of a compressed average's four bit masks
AVERAGE_MESSAGES = 1.5  # bytes per parameter of its 6-bit messages, sent and received, if all crossed the network
SLAB = 2**28  # bytes that are pinned at once, as in `collectives/memory.py`


class HostUse(NamedTuple):
    """The bytes that stay in host memory, and those that are copied to and from the GPU per optimizer step."""

    nbytes: float = 0.0
    upload: float = 0.0
    download: float = 0.0


def cache(job: Job) -> HostUse:
    """Return the use by the weight cache and the held gradients of a model that is sharded over all GPUs."""
    others = (job.hosts - 1) / job.workers  # the share of the model that a rank's counterparts own
    sums = others * BFLOAT16 * job.trained
    if job.replicates_weights:  # The other shards are on the GPU anyway.
        own = job.scattered_bytes / job.workers
        cached = own
        changed = own
        loaded = 0.0
        holds = 0 if job.uses_megatron else job.reductions  # ZeRO-2 holds the last micro-batch too.
    else:
        own = job.gathered_bytes / job.workers
        model = job.hosts * own
        cached = (1 + job.has_reference) * model
        changed = job.scattered_bytes / job.gpus_per_host if job.uses_zero else model  # FSDP2 caches whole layers
        loaded = others * job.all_gather_bytes
        holds = job.reductions - 1
    previous = (1 + _encoded_twice(job, own)) * own
    return HostUse(cached + min(holds, 1) * sums, loaded + previous + holds * sums, changed + holds * sums)


def _encoded_twice(job: Job, shard_bytes: float) -> float:
    """Return the share of a rank's differences that it cannot keep until they are sent. Raw ones need no base."""
    differences = job.trained / job.workers * weight_bits(job) / 8
    kept = min(KEPT_BYTES, KEPT_SHARE * shard_bytes)
    return 0.0 if job.precision == "fp32" or differences <= kept else 1 - kept / differences


def cache_budget(nbytes: float) -> float:
    """Return a budget that has room for a cache of this size, although whole slabs are charged against it."""
    return 1.1 * nbytes + SLAB  # The slabs' unused ends depend on the layers, and were counted at a few percent.


def with_cpd(job: Job, shards: int) -> float:
    """Return the peak of `cpd`: its pinned messages, and a worker's own weights while the model holds the average.

    A save or a resume holds one tensor at a time. The Trainer adds a copy of the weights, which is smaller than this.
    """
    held = job.trained / shards
    own = (job.gradient_bytes + job.nbytes * job.trains_in_bf16) / shards  # with the remainders
    if job.uses_zero:  # DeepSpeed reads its master weights and moments at once.
        peak = (job.nbytes + memory.moments(job)) / shards
    elif job.trainer:
        peak = own + (AVERAGE_MASKS + AVERAGE_MESSAGES * (1 - 1 / job.hosts)) * held
    else:  # A rank that evaluates or saves alone also holds the average.
        peak = max(own, (job.gradient_bytes + job.nbytes) / job.gpus_per_host if shards == 1 else 0.0)
    return peak + memory.cpd_messages(job, held)


def offloaded(job: Job, shards: int) -> HostUse:
    """Return the use by ZeRO's `offload_optimizer`, or by FSDP2's `CPUOffloadPolicy`, which also moves the weights."""
    if not job.offload:
        return HostUse()
    if job.uses_zero:  # float32 master weights and gradients
        total = HostUse(2 * job.nbytes + memory.moments(job), job.scattered_bytes, job.reductions * job.nbytes)
    else:
        state = (1 + job.has_reference) * job.weight_bytes + job.gradient_bytes + memory.moments(job)
        gathers = job.all_gather_bytes / job.gathered_bytes
        total = HostUse(state, gathers * job.weight_bytes, job.reductions * job.gradient_bytes)
    return HostUse(*(nbytes / shards for nbytes in total))
