"""Estimate the time of a training step, and the bytes that leave a host in it.

    passes                 max(compute, collectives inside a host, copies over PCIe)
    gradients              max(passes + last bucket, passes before the last backward pass + all buckets) + codec
    plain FSDP and ZeRO    max(passes, transfer)
    sparse on replicas     gradients, with only the factors + max(0, slices - passes before the last backward pass)
    cpd with period p      max(passes, transfer / p) + codec / p

    transfer = bytes / rate + (sequential messages) latency, but no less than TCP's windows allow

Each function takes the job as its method runs it (`Method.applied_to`).
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import NamedTuple

from decent_opt.communication.link_probe import rung, slices_for
from decent_opt.communication.transfer_sizes import MAX_TRANSFER_BYTES, bytes_in_flight, transfer_bytes
from decent_opt.config import DecentConfig
from decent_opt.config.presets import MUON_BITS
from decent_opt.config.shares import MAX_RANK, highest_rank, most_slices, weight_share_for
from decent_opt.config.values import HEADROOM, LONGEST_AUTO_PERIOD, share_of_pace
from decent_opt.planner import host_memory, memory, message_sizes
from decent_opt.planner.collectives import Group, all_reduce
from decent_opt.planner.hardware import CPU_COPIES, Link, Processor
from decent_opt.planner.job import BFLOAT16, BUCKET, FORWARD, NF4, Job
from decent_opt.planner.methods import Layout, Method

# The time to encode, decode and apply one exchange, in float32 copies of the parameters that a device handles. It was
# measured on a CPU (`benchmarks/codec.py`) and on an H200 (`benchmarks/gpu`), where a copy takes 1.9 ms per billion.
CODEC_COPIES_CPU = {"allreduce": 12, "cpd": 5}
CODEC_COPIES_GPU = {"allreduce": 6, "cpd": 12}
SPARSE_COPIES = 5  # assumed for shards, on top of that: 1 to copy the weights, 2 to move them, and 2 for the carry

# The same for the passes of `sparse` over a replica's matrices, without the codec of its slices.
LOW_RANK_COPIES_CPU = 6
LOW_RANK_COPIES_GPU = 6

# The all-gathers of metrics per micro-batch in TRL 1.16: `SFTTrainer.compute_loss` and `DPOTrainer._compute_loss`.
TRL_GATHERS = {None: 0, "sft": 4, "dpo": 15}


class Step(NamedTuple):
    """The mean seconds of an optimizer step, and the bytes that leave a host in it."""

    seconds: float
    sent: float


def fitted(job: Job, link: Link, processor: Processor, method: Method) -> Method:
    """Return `cpd` or `sparse` with the period that its preset would choose in the middle of the run."""
    if method.algorithm == "cpd":
        share = share_of_pace("auto")
        assert share is not None
        allowed = job.step * share / (1 - share)
        transfer = _round(job, link).seconds
        need = max(transfer / (HEADROOM * (job.step + allowed)), _codec_seconds(job, processor, method) / allowed)
        return replace(method, period=rung(need, LONGEST_AUTO_PERIOD))
    if method.algorithm == "sparse":
        most = most_slices(message_sizes.relative_rate(job), job.steps // 2, is_sharded=method.caches_weights)
        nbytes = _quantized_bytes(job, replace(method, period=1))
        whole = nbytes / link.backend_rate(job)
        late = whole if method.caches_weights or job.hosts == 1 else nbytes / link.gloo_rate(job, job.hosts - 1)
        codec = _codec_seconds(job, processor, method)
        sliced = replace(method, period=slices_for(job.step, whole, late, most, codec=codec))
        if method.caches_weights:
            return sliced
        if not _has_factors(job, sliced):
            return replace(method, period=1)
        factors, _ = _replica_bytes(job, replace(sliced, max_rank=MAX_RANK))
        share = factors / link.backend_rate(job) / job.step
        return replace(sliced, max_rank=highest_rank(share, message_sizes.relative_rate(job)))
    return method


def step(job: Job, link: Link, processor: Processor, method: Method) -> Step:
    """Return the estimate for a method with a fitted period."""
    passes = replace(job, step=max(job.step, _seconds_inside_host(job, link, processor, method)))
    if job.hosts == 1:
        parts = [Step(passes.step, 0.0)]
    elif method.is_plain:
        parts = [_plain(passes, link, method)]
    elif method.algorithm == "cpd":
        transfer, sent = _round(job, link)
        seconds = max(passes.step, transfer / method.period) + _codec_seconds(job, processor, method) / method.period
        parts = [Step(seconds, sent / method.period)]
    elif _has_factors(job, method):
        parts = [_fresh_and_late(passes, link, processor, method)]
    else:
        parts = [_quantized(passes, link, processor, method), _weight_differences(passes, link, method)]
    parts.append(_optimizer_step(job, link, processor, method))

    sent = sum(part.sent for part in parts)
    seconds = sum(part.seconds for part in parts)
    if _has_factors(job, method):  # Factors and slices share the link, but not its connections.
        seconds = max(seconds, sent / (link.all_reduce_rate or link.rate))
    elif sent and method.algorithm != "cpd":  # Gradients and weights share the link.
        seconds = max(seconds, sent / link.backend_rate(job))
    return Step(seconds + _wait_for_metrics(job, link, processor, method), sent)


def dequantize_seconds(job: Job, processor: Processor) -> float:
    """Return the time that QLoRA adds to a step, if each pass converts the weights at the speed of a copy."""
    passes = job.accumulation * (2 + job.gradient_checkpointing + (job.trl == "dpo"))
    return passes * job.quantized * (NF4 + BFLOAT16) / 2 / processor.copies  # A copy reads and writes.


def _codec_seconds(job: Job, processor: Processor, method: Method) -> float:
    copies = CODEC_COPIES_GPU if processor.is_gpu else CODEC_COPIES_CPU
    if method.algorithm == "cpd":  # Under DDP, each GPU of a host encodes the whole model.
        return copies["cpd"] * job.nbytes / method.shards(job) / processor.copies
    return copies["allreduce"] * job.nbytes / job.gpus_per_host / processor.copies


def _seconds_inside_host(job: Job, link: Link, processor: Processor, method: Method) -> float:
    """Return the time of the collectives inside a host and of the copies over PCIe, which overlap with compute."""
    if method.caches_weights:
        nbytes = job.all_gather_bytes + job.reductions * job.reduced_bytes
    elif method.is_sharded:
        nbytes = job.fsdp_bytes
    else:
        nbytes = 2 * job.gradient_bytes / (method.period if _has_factors(job, method) else 1)
    collectives = (1 - 1 / job.gpus_per_host) * nbytes / link.inside
    if not processor.is_gpu:
        return collectives

    offloaded = host_memory.offloaded(job, method.shards(job))
    cache = host_memory.cache(job) if method.caches_weights else host_memory.HostUse()
    copies = max(offloaded.upload + cache.upload, offloaded.download + cache.download) / processor.pcie
    if link.inside <= processor.pcie:  # The collectives use PCIe too.
        return collectives + copies
    # A pass copies an offloaded layer and then gathers it.
    return max(collectives + max(offloaded.upload, offloaded.download) / processor.pcie, copies)


def _during_backward(job: Job, seconds: float, buckets: float) -> float:
    """Return the time of a step whose gradients take this long to send. Earlier micro-batches send nothing."""
    last_backward = (1 - FORWARD) * job.step / job.accumulation
    return job.step + max(seconds / buckets, seconds - last_backward)


def _plain(job: Job, link: Link, method: Method) -> Step:
    """Return the step of DDP, HSDP, FSDP, ZeRO or Megatron, whose collectives are rings or trees."""
    rate = link.backend_rate(job)
    if method.layout is Layout.FULLY_SHARDED:
        ring = 1 - 1 / job.workers
        hops = memory.LAYERS * (job.hosts - 1)
        sent = ring * job.fsdp_bytes
        if not job.uses_megatron:  # Prefetching overlaps each micro-batch's three collectives with the whole step.
            return Step(max(job.step, sent / rate + 3 * job.accumulation * hops * link.latency), sent)
        seconds = _during_backward(job, ring * job.reduced_bytes / rate + hops * link.latency, memory.LAYERS)
        first_forward = FORWARD * job.step / job.accumulation
        return Step(seconds + max(0.0, ring * job.all_gather_bytes / rate - first_forward), sent)

    if method.is_sharded:
        group, nbytes, buckets = Group(job.hosts, 1), job.reduced_bytes, float(memory.LAYERS)
    else:
        group, nbytes = Group(job.hosts, job.gpus_per_host), job.gradient_bytes
        buckets = max(1.0, nbytes / BUCKET)
    sent = group.ring_share * nbytes
    # The windows fill while a bucket makes its hops, so the two limits do not add up.
    line_rate = min(link.all_reduce_rate or link.rate, link.inside)
    seconds = max(buckets * all_reduce(sent / buckets, group, line_rate, link.latency, link.trees), sent / rate)
    return Step(_during_backward(job, seconds, buckets), sent)


def _round(job: Job, link: Link) -> Step:
    """Return the transfer of one bit per parameter to each neighbor. A host's ranks share the sending, over gloo."""
    neighbors = min(memory.MOST_NEIGHBORS, job.hosts - 1)
    sent = neighbors * job.trained / 8
    return Step(sent / link.gloo_rate(job, neighbors), sent)


def _quantized_bytes(job: Job, method: Method) -> float:
    """Return the bytes of quantized gradients that leave a host per step."""
    preset_bits = DecentConfig(algorithm=method.algorithm).bits
    if job.optimizer == "muon" and method.period == 1:
        preset_bits = MUON_BITS
    slices = method.period if method.caches_weights else 1
    bits = message_sizes.gradient_bits(job, preset_bits, method.shards(job), slices)
    if method.caches_weights:  # A reduce-scatter, which long accumulations repeat.
        return math.ceil(job.reductions / host_memory.MAX_MICRO_BATCHES) * message_sizes.to_other_hosts(job, bits)
    return 2 * message_sizes.to_other_hosts(job, bits)


def _quantized(job: Job, link: Link, processor: Processor, method: Method) -> Step:
    """Return a step that waits for the quantized gradients of `allreduce` or `sparse`."""
    sent = _quantized_bytes(job, method)
    stages = 1 if method.caches_weights or job.hosts == 2 else 2
    buckets = memory.LAYERS if method.is_sharded else max(1.0, job.gradient_bytes / BUCKET)
    latency = link.latency if processor.is_gpu else 2 * link.latency  # gloo waits for the receiver's notice.
    transfers = stages * buckets
    is_fsdp = method.is_sharded and not (job.uses_zero or job.uses_megatron)
    in_flight = bytes_in_flight(2 * link.latency, job.gpus_per_host)
    if in_flight and not (is_fsdp and job.offload):  # A long link combines buckets, unless each is needed at once.
        per_rank = sent / stages / job.gpus_per_host
        buckets = min(buckets, math.ceil(per_rank / transfer_bytes(in_flight, per_rank, per_rank)))
        # A bucket's second stage travels with the next bucket's first. FSDP's ranks vote on deferring their results.
        transfers = max(buckets, per_rank / MAX_TRANSFER_BYTES) + stages - 1 + is_fsdp

    seconds = sent / link.backend_rate(job) + transfers * latency
    if job.uses_zero and not method.caches_weights:  # ZeRO's replicas exchange after the backward pass.
        seconds += job.step
    else:
        seconds = _during_backward(job, seconds, buckets)
    if job.uses_megatron:  # With CUDA_DEVICE_MAX_CONNECTIONS=1, the backward pass waits for the host's sums.
        seconds += (1 - 1 / job.gpus_per_host) * job.reduced_bytes / link.inside
    return Step(seconds + _codec_seconds(job, processor, method), sent)


def _has_factors(job: Job, method: Method) -> bool:
    """Return whether replicas delay anything. With whole gradients or thin matrices, `sparse` is an all-reduce."""
    return method.is_sparse_on_replicas and _replica_bytes(job, method)[1] > 0


def _replica_bytes(job: Job, method: Method) -> tuple[float, float]:
    """Return the bytes that leave a host per step of `sparse`: those that the step waits for, and the late ones."""
    preset_bits = DecentConfig(algorithm="sparse").bits
    fresh, late = message_sizes.replica_bits(job, preset_bits, method.shards(job), method.period, method.max_rank)
    return 2 * message_sizes.to_other_hosts(job, fresh), 2 * message_sizes.to_other_hosts(job, late)


def _fresh_and_late(job: Job, link: Link, processor: Processor, method: Method) -> Step:
    """Return a step of `sparse` on replicas. Its factors follow the backward pass, and its slices fill the rest."""
    fresh, late = _replica_bytes(job, method)
    latency = link.latency if processor.is_gpu else 2 * link.latency  # gloo waits for the receiver's notice.
    transfers = 2 if job.hosts == 2 else 4  # of both factors
    if method.is_sharded and not job.uses_zero:  # FSDP's ranks vote on combining their units, unless they offload.
        transfers = transfers * memory.LAYERS if job.offload else transfers + 1
    factors = fresh / link.backend_rate(job) + transfers * latency
    slices = late / link.gloo_rate(job, job.hosts - 1) + 2 * link.latency  # through host memory and gloo
    seconds = max(job.step, slices) + factors

    # Under DDP, each GPU of a host has a whole carry.
    copies = LOW_RANK_COPIES_GPU if processor.is_gpu else LOW_RANK_COPIES_CPU
    seconds += copies * job.nbytes / method.shards(job) / processor.copies
    return Step(seconds + _codec_seconds(job, processor, method) / method.period, fresh + late)


def delayed_bytes(job: Job, method: Method) -> float:
    """Return the bytes that `sparse` keeps on a replica's GPU."""
    if not _has_factors(job, method):
        return 0.0
    return memory.fresh_and_late(job, job.trained / method.shards(job), method.period)


def _weight_differences(job: Job, link: Link, method: Method) -> Step:
    """Return what the updates of the weight cache and its checksums add to a step."""
    if not method.caches_weights:
        return Step(0.0, 0.0)
    sent = message_sizes.to_other_hosts(job, message_sizes.weight_bits(job, weight_share_for(method.period)))
    transfer = sent / link.backend_rate(job) + sent / job.gpus_per_host // MAX_TRANSFER_BYTES * link.latency
    if job.replicates_weights:  # ZeRO-2 gathers inside the optimizer's step, and Megatron waits for the sizes.
        return Step(transfer + 4 * 2 * link.latency, sent)
    first_forward = FORWARD * job.step / job.accumulation
    round_trips = 2 * job.accumulation + 2 + (3 if job.uses_zero else 0)  # ZeRO-3 gathers its persistent parameters.
    return Step(max(0.0, transfer - first_forward) + round_trips * 2 * link.latency, sent)


def carry_bytes(job: Job) -> float:
    """Return the bytes of the gradients that a rank of a sharded model delays: its counterparts' shards and its own."""
    return job.hosts * BFLOAT16 * job.trained / job.workers


def _optimizer_step(job: Job, link: Link, processor: Processor, method: Method) -> Step:
    """Return what offloading, `sparse` and Muon add to the optimizer's step, which overlaps with nothing."""
    shards = method.shards(job)
    seconds = 0.0
    if job.offload:  # It is assumed to take as long as one core per GPU needs to copy what it updates.
        seconds += (2 * job.gradient_bytes + memory.moments(job)) / shards / CPU_COPIES
    if method.algorithm == "sparse" and method.caches_weights and method.period > 1:
        seconds += SPARSE_COPIES * job.nbytes / shards / (CPU_COPIES if job.offload else processor.copies)
        if processor.is_gpu:  # It loads and stores all of the carry's slices but one.
            seconds += 2 * (1 - 1 / method.period) * carry_bytes(job) / processor.pcie

    sent = 0.0
    if method.caches_weights:
        sent = message_sizes.muon_gather(job)
    elif method.is_plain and shards > 1 and job.hosts > 1:
        sent = message_sizes.PLAIN_MUON_BITS / 8 * job.muon_parameters
    return Step(seconds + sent / link.backend_rate(job), sent)


def _wait_for_metrics(job: Job, link: Link, processor: Processor, method: Method) -> float:
    """Return the seconds per step of the Trainer's and TRL's small all-gathers, which overlap with nothing."""
    if job.hosts == 1:
        return 0.0
    # The Trainer gathers the number of labels once per step. DPO has none, and local steps turn it off.
    gathers = int(job.trainer and job.trl != "dpo" and method.algorithm != "cpd")
    if method.is_plain:  # decent-opt gathers TRL's metrics only when they are logged.
        gathers += job.accumulation * TRL_GATHERS[job.trl]
    # NCCL's ring passes a value on to every other rank. Each of gloo's steps takes a round trip.
    hops = min(job.hosts, job.workers - 1) if processor.is_gpu else 2 * (job.workers - 1)
    return gathers * hops * link.latency
