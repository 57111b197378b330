"""Estimate the step time, traffic and memory of each method for a job.

`methods` lists the candidates, `evidence` has the measured losses, and `recommendation` and `soonest` decide. The
formulas are in `time`, `message_sizes`, `memory`, `host_memory` and `overhead`.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import replace

from decent_opt.communication.bandwidth_test import FAST_BITS_PER_GPU, UNCERTAIN_BITS_PER_GPU
from decent_opt.communication.link_probe import rung
from decent_opt.communication.transfer_sizes import MAX_TRANSFER_BYTES, bytes_in_flight, transfer_bytes
from decent_opt.config.shares import HIDDEN_SHARE, most_slices, weight_share_for
from decent_opt.config.values import LONGEST_AUTO_PERIOD, share_of_pace
from decent_opt.theory import host_memory, memory, message_sizes, overhead
from decent_opt.theory.evidence import ITSELF, Estimate, estimate
from decent_opt.theory.methods import (
    CPD,
    DEFAULT_BITS,
    LOSSLESS,
    PRESET_BITS,
    SHARDED_DDP,
    SIGN_CODEC,
    Method,
    averaging,
    in_layout,
    methods,
)
from decent_opt.theory.overhead import gpu_cost
from decent_opt.theory.recommendation import Row, better, default_row, recommended
from decent_opt.theory.time import (
    BFLOAT16,
    CPU_COPIES,
    FORWARD,
    HEADROOM,
    Exchange,
    Job,
    Link,
    Processor,
    seconds_per_step,
)
from decent_opt.theory.whole_job import outside_steps

MOST_GPUS = 2**14  # that `_changed_to_fit` considers

# The all-gathers of metrics per micro-batch in TRL 1.16: `SFTTrainer.compute_loss` and `DPOTrainer._compute_loss`.
TRL_GATHERS = {None: 0, "sft": 4, "dpo": 15}


def plan(job: Job, link: Link, processor: Processor, sign_codec: float = SIGN_CODEC) -> list[Row]:
    """Return a row for each method's best variant, and one for the 4-bit all-reduce. The first is the recommendation.

    The methods that keep the training follow, and then those that change it. Each group is in the order of the time to
    DDP's loss, with the rows that do not fit into memory last. If nothing fits, the first row is the fully sharded
    baseline. Sharding across hosts is planned, at every number of bits, if the job must shard or the default does not
    fit with DDP.
    """
    rows = [row_of(job, link, processor, method) for method in methods(job, sign_codec)]
    if any(row.method.is_default and not (row.method.sharded or row.too_large) for row in rows):
        rows = [row for row in rows if not row.method.cached]
    if not processor.is_gpu:
        rows = [row for row in rows if "cache_device" not in row.method.options]
    reference = min((row for row in rows if row.plain), key=lambda row: bool(row.too_large))
    variants = [replace(row, to_loss=row.to_loss / reference.seconds) for row in rows]
    rows = _best_of_each(variants)
    four_bits = [row for row in variants if row.method.options.get("bits") == DEFAULT_BITS]
    for row in (default_row(variants), *_best_of_each(four_bits)):
        if row is not None and row not in rows:
            rows.append(row)
    first = recommended(rows)
    rows.sort(key=lambda row: (row is not first, row.method.changes_training, bool(row.too_large), row.to_loss))
    return rows


def is_suitable(row: Row, job: Job) -> bool:
    """Return whether one of this package's methods is worth trying for a job.

    It must have a measured loss, and `decent-opt run` must be able to start it. On a single host only `allreduce`
    qualifies: the others send through host memory, and its speed there is a guess. `sparse` is left out, because the
    planner offers it separately, by its step time.
    """
    method = row.method
    if row.estimate is None or not method.options or method.local_adamw or method.is_sparse:
        return False
    return method.quantized or not job.single_host


def row_of(job: Job, link: Link, processor: Processor, method: Method) -> Row:
    """Return a method's estimates, with `to_loss` still in seconds per step of DDP."""
    run = _as_run(job, method)
    rate = link.all_reduce_rate or link.rate
    group_hosts = run.gpus_per_host // job.gpus_per_host
    if method.key == CPD:
        method = _with_fitted_period(run, link, processor, method, group_hosts)
    if method.is_sparse:
        method = _with_fitted_share(run, link, method, group_hosts)
    sent = method.exchange.sent / method.exchange.period / group_hosts
    if group_hosts > 1:  # The plain collectives inside a shard group cross the network.
        link = replace(link, inside=min(link.inside, rate))
        sent += _inside_bytes(run, method)

    cache, offloaded = _host_uses(run, method)
    pcie_seconds = _pcie_seconds(processor, cache, offloaded)
    # A pass copies an offloaded layer and then gathers it. The cache's copies overlap with the host's collectives,
    # unless those also use PCIe.
    in_turn = pcie_seconds if link.inside <= processor.pcie else _pcie_seconds(processor, offloaded)
    transfers = max(inside_host(run, link, method) + in_turn, pcie_seconds)
    passes = replace(run, step=max(_compute_seconds(run, processor, method), transfers))
    seconds = max(_with_exchange(passes, link, processor, method, group_hosts), sent / max(rate, link.rate))
    repeated = seconds if method.baseline and method.mixes == "world" else passes.step

    # Nothing overlaps with the optimizer's step. Megatron's all-gather overlaps with the next forward pass.
    gathered = _muon_bytes(run, method, group_hosts)
    sent += gathered
    seconds += gathered / rate
    if job.uses_megatron and method.baseline and method.mixes == "world":
        weights = job.all_gather_bytes * (1 - 1 / job.workers)
        sent += weights
        seconds += max(0.0, weights / min(rate, link.inside) - FORWARD * job.step / job.accumulation)
    if job.offload:  # The step is assumed to take as long as one core per GPU needs to copy what it updates.
        seconds += (2 * run.gradient_bytes + memory.moments(run)) / _shards(run, method) / CPU_COPIES

    if method.is_sparse and method.period > 1:  # Its own work is assumed to overlap with nothing.
        copied = overhead.SPARSE_COPIES * run.nbytes / _owners(run, method)
        seconds += copied / (CPU_COPIES if job.offload else processor.copies)
        seconds += 2 * (1 - 1 / method.period) * _carry_bytes(run, method) / processor.pcie if processor.is_gpu else 0.0

    seconds += _wait_for_metrics(job, method, link.latency, processor.is_gpu)

    sent_between = None
    if method.cached:
        share = weight_share_for(method.period)
        bounds = message_sizes.weight_bits_between(run, share)
        least, most = (message_sizes.to_other_hosts(run, bits) for bits in bounds)
        sent_between = sent + least, sent + most
        weights = message_sizes.to_other_hosts(run, message_sizes.weight_bits(run, share=share))
        sent += weights
        seconds += _wait_for_weights(passes, weights, rate, link.latency)
        if job.uses_megatron:  # With CUDA_DEVICE_MAX_CONNECTIONS=1, the backward pass waits for the host's sums.
            seconds += (1 - 1 / job.gpus_per_host) * job.reduced_bytes / link.inside

    needs = memory_per_gpu(job, method)
    host_bytes = memory_per_host(job, method)
    known = _evidence(run, method)
    sends_per_micro_batch = method.sharded and job.accumulation > 1 and not job.uses_megatron
    measured = _measured_bits_per_gpu(job, link, processor) if method.is_default else 0.0
    return Row(
        method=method,
        seconds=seconds,
        trains=job.step / seconds,
        to_loss=seconds * known.factor if known else math.inf,
        sent=sent,
        estimate=known,
        needs=needs,
        too_large=" and ".join(missing_resources(job, method, processor.memory, processor.host_memory)),
        sent_between=sent_between,
        host_bytes=host_bytes,
        cache_bytes=_gpus_per_machine(job) * cache.nbytes,
        pcie_seconds=pcie_seconds,
        micro_batch_wait=repeated - job.step if sends_per_micro_batch else 0.0,
        steps_aside=measured >= FAST_BITS_PER_GPU,
        compares=UNCERTAIN_BITS_PER_GPU <= measured < FAST_BITS_PER_GPU,
        outside_steps=outside_steps(run, link, method, job.hosts),
    )


def _with_fitted_period(job: Job, link: Link, processor: Processor, method: Method, group_hosts: int) -> Method:
    """Return `cpd` with the period that its preset would choose on this link, if the latency is short."""
    share = share_of_pace("auto")
    assert share is not None
    allowed = job.step * share / (1 - share)
    sending = method.exchange.sent / group_hosts / link.rate
    codec = method.exchange.codec * job.nbytes / processor.copies
    need = max(sending / (HEADROOM * (job.step + allowed)), codec / allowed)
    return method.with_period(rung(need, LONGEST_AUTO_PERIOD))


def _with_fitted_share(job: Job, link: Link, method: Method, group_hosts: int) -> Method:
    """Return `sparse` with the share that its preset would choose on this link, in the middle of the run."""
    rate = message_sizes.learning_rate(job) if job.learning_rate or job.optimizer == "adamw" else math.inf
    most = most_slices(
        rate / job.weight_rms * math.sqrt(job.trained / job.parameters), int(job.steps / 2), method.cached
    )
    slices = rung(method.exchange.sent / group_hosts / link.rate / (HIDDEN_SHARE * job.step), most)
    whole, sliced = (message_sizes.gradient_bits(job, PRESET_BITS, _owners(job, method), p) for p in (1, slices))
    return replace(method, period=slices, exchange=replace(method.exchange, sent=method.exchange.sent * sliced / whole))


def _measured_bits_per_gpu(job: Job, link: Link, processor: Processor) -> float:
    """Return the rate that the launcher would find for NCCL's all-gather, or 0 for gloo, which it does not time."""
    rate = min(link.all_reduce_rate or link.rate, link.inside)
    return 8 * rate / job.gpus_per_host if processor.is_gpu else 0.0


def _pcie_seconds(processor: Processor, *uses: host_memory.HostUse) -> float:
    """Return the time per step of the copies in the busier direction."""
    copied = max(sum(use.upload for use in uses), sum(use.download for use in uses))
    return copied / processor.pcie if processor.is_gpu else 0.0


def _compute_seconds(job: Job, processor: Processor, method: Method) -> float:
    """Return the time of a step's kernels or of their launches, including those of the sharded collectives."""
    if not (method.cached and processor.is_gpu):
        return job.step
    traffic = overhead.traffic(job, method.key == LOSSLESS, method.caches_on_host)
    # Their streams have priority, so their kernels displace the model's. A copy reads and writes.
    return max(job.step + traffic / 2 / processor.copies, overhead.cpu_seconds(job))


def _as_run(job: Job, method: Method) -> Job:
    """Return the job as a method runs it. HSDP is FSDP2's, even if the other rows use ZeRO."""
    return in_layout(replace(job, engine="fsdp2") if method.name == SHARDED_DDP else job, method.mixes)


def _with_exchange(job: Job, link: Link, processor: Processor, method: Method, group_hosts: int) -> float:
    """Return the mean step time with a method's exchange, which the `group_hosts` hosts of a shard group share."""
    host_seconds = 0.0
    if method.quantized:
        method, link = _in_transfers(job, link, processor, method)
    if processor.is_gpu and method.cached:  # `_compute_seconds` includes the codec, which overlaps with the network.
        method = replace(method, exchange=replace(method.exchange, codec=0.0))
    elif processor.is_gpu and method.quantized:
        method, host_seconds = _with_counted_cost(job, processor, method)
    broadcast = job.gradient_bytes / link.inside if method.shard_state else 0.0  # after the step, so not overlapped
    local = replace(job, step=job.step + broadcast)

    def step_with(exchange: Exchange) -> float:
        return seconds_per_step(local, link, processor, replace(exchange, sent=exchange.sent / group_hosts))

    seconds = step_with(method.exchange)
    if method.warmup:
        averaged = step_with(averaging(job, "shards" if method.shard_state else method.mixes))
        seconds = method.warmup * averaged + (1 - method.warmup) * seconds
    return seconds + host_seconds


def _muon_bytes(job: Job, method: Method, group_hosts: int) -> float:
    """Return the bytes that leave a host in Muon's step."""
    if not method.sharded or _shards(job, method) == 1:
        return 0.0
    if method.baseline:
        return message_sizes.PLAIN_MUON_BITS / 8 * job.muon_parameters
    if method.cached:
        return message_sizes.muon_gather(job)
    if group_hosts == 1:
        return 0.0
    # A shard group all-gathers each update and broadcasts the result, which on rings costs as much as an all-reduce.
    return 2 * (1 - 1 / job.gpus_per_host) * BFLOAT16 * job.muon_parameters


def _wait_for_weights(job: Job, sent: float, rate: float, latency: float) -> float:
    """Return the seconds per step that weight differences and their checksums add."""
    transfer = sent / rate + sent / job.gpus_per_host // MAX_TRANSFER_BYTES * latency
    if job.replicates_weights:  # ZeRO-2 gathers inside the optimizer's step, and Megatron waits for the sizes
        return transfer + 4 * 2 * latency
    first_forward = FORWARD * job.step / job.accumulation
    round_trips = 2 * job.accumulation + 2 + (3 if job.uses_zero else 0)  # ZeRO-3 gathers its persistent parameters
    return max(0.0, transfer - first_forward) + round_trips * 2 * latency


def _wait_for_metrics(job: Job, method: Method, latency: float, is_gpu: bool) -> float:
    """Return the seconds per step of the Trainer's and TRL's small all-gathers, which overlap with nothing."""
    # The Trainer gathers the number of labels once per step. DPO has none, and local steps turn it off.
    gathers = job.accumulation * TRL_GATHERS[job.trl] + (job.trainer and job.trl != "dpo" and not method.local_steps)
    # NCCL's ring passes a value on to every other rank. Each of gloo's steps takes a round trip.
    hops = min(job.hosts, job.workers - 1) if is_gpu else 2 * (job.workers - 1)
    return gathers * hops * latency


def _in_transfers(job: Job, link: Link, processor: Processor, method: Method) -> tuple[Method, Link]:
    """Return a quantized method whose buckets are its transfers, and a link with the latency that each of them pays."""
    exchange = method.exchange
    in_flight = bytes_in_flight(2 * link.latency, job.gpus_per_host)
    if not (in_flight and exchange.sent):
        return method, link
    stages = 1 if method.cached else exchange.messages
    total = exchange.sent / stages / job.gpus_per_host
    reduced = job.gradient_bytes if exchange.when == "backward" else job.nbytes
    buckets = max(1.0, reduced / exchange.bucket)
    is_fsdp = method.sharded and not (job.uses_zero or job.uses_megatron)
    if is_fsdp and job.offload:  # It needs each layer's result at once, to copy it to the CPU.
        trips = stages * buckets * math.ceil(total / buckets / MAX_TRANSFER_BYTES)
    else:
        size = transfer_bytes(in_flight, total, total)
        buckets = min(buckets, math.ceil(total / size))
        # A bucket's second stage travels with the next bucket's first.
        trips = max(buckets, total / MAX_TRANSFER_BYTES) + stages - 1
        if is_fsdp:  # Its ranks vote on deferring their results.
            trips += 1
    latency = link.latency if processor.is_gpu else 2 * link.latency  # gloo waits for the receiver's notice
    exchange = replace(exchange, messages=1, bucket=reduced / buckets)
    return replace(method, exchange=exchange), replace(link, latency=latency * trips / buckets)


def _with_counted_cost(job: Job, processor: Processor, method: Method) -> tuple[Method, float]:
    """Return a quantized method with its counted memory traffic, and the seconds that the GPU waits for the host."""
    cost = gpu_cost(method.held(job), method.sharded, job.trains_in_bf16)
    # The ranks of a host that runs DDP each quantize a share of the gradients.
    copied_bytes = cost.copied_bytes / (job.gpus_per_host if method.mixes == "hosts" else 1)
    exchange = replace(method.exchange, codec=copied_bytes / job.nbytes)
    # The host launches kernels while the GPU runs earlier ones, so only the slower of the two counts.
    return replace(method, exchange=exchange), max(0.0, cost.host_seconds - copied_bytes / processor.copies)


def _evidence(job: Job, method: Method) -> Estimate | None:
    """Return what the measured runs say about a method's loss, or None if none of them applies."""
    if method.key in ("ddp", LOSSLESS):
        return ITSELF
    if method.local_steps and job.optimizer == "muon":  # its loss grows with the workers, unlike the studies'
        return None
    if method.local_adamw and job.eight_bit:  # `LocalAdamW` has no 8-bit moments
        return None
    return estimate(job, method.key, method.period, method.workers(job))


def memory_per_gpu(job: Job, method: Method) -> float:
    """Return the total bytes that a GPU holds with this method."""
    job = _as_run(job, method)
    group = replace(job, gpus_per_host=_shards(job, method))
    # DDP allocates its buckets when it wraps the model, and keeps them although local steps never fill them.
    idle_buckets = memory.ddp_buckets(job) if method.local_steps and method.mixes == "ranks" else 0.0
    training = memory.training(group, method.sharded, method.shard_state)
    return training + method.memory + _temporary_memory(job, method) + idle_buckets


def memory_per_host(job: Job, method: Method) -> float:
    """Return the bytes of host memory that the cache and offloading take on each host."""
    return _gpus_per_machine(job) * sum(use.nbytes for use in _host_uses(_as_run(job, method), method))


def _host_uses(job: Job, method: Method) -> tuple[host_memory.HostUse, host_memory.HostUse]:
    """Return one rank's use of host memory for the cache and the carry, and for offloading."""
    cache = host_memory.cache(job, method.key == LOSSLESS) if method.caches_on_host else host_memory.HostUse()
    offloaded = host_memory.offloaded(job, _shards(job, method))
    if method.is_sparse:  # A step loads and stores all of the carry's slices but one.
        carry = _carry_bytes(job, method)
        copied = carry * (1 - 1 / method.period)
        cache = host_memory.HostUse(cache.nbytes + carry, cache.upload + copied, cache.download + copied)
        if job.offload:
            offloaded = offloaded._replace(nbytes=offloaded.nbytes + memory.public_weights(job, _owners(job, method)))
    return cache, offloaded


def _carry_bytes(job: Job, method: Method) -> float:
    """Return the bytes of one rank's carry under `sparse`: the other hosts' shards, or all of its own gradient."""
    return (job.hosts - 1 if method.cached else 1) * BFLOAT16 * job.trained / _owners(job, method)


def _owners(job: Job, method: Method) -> int:
    """Return the number of GPUs that divide the optimizer's step."""
    return _shards(job, method) if method.sharded else 1


def _temporary_memory(job: Job, method: Method) -> float:
    """Return by how many bytes the counted peak of a method exceeds the formula for what it keeps."""
    if not method.quantized or method.cached:
        return 0.0
    held = method.held(job)
    return max(0.0, gpu_cost(held, method.sharded, job.trains_in_bf16).peak_bytes - memory.quantized(held, 4 / 32))


def _shards(job: Job, method: Method) -> int:
    """Return the number of GPUs that share a replica if it is sharded."""
    return job.workers if method.mixes == "world" else job.gpus_per_host


def inside_host(job: Job, link: Link, method: Method) -> float:
    """Return the seconds per step of DDP's or FSDP's collectives inside a host, which overlap with compute."""
    return _inside_bytes(job, method) / link.inside


def _inside_bytes(job: Job, method: Method) -> float:
    """Return the bytes per step that each GPU sends to the others of its host."""
    if method.mixes == "ranks":
        return 0.0
    # A plain ring over all ranks passes the other hosts' shards through each GPU too.
    is_one_ring = method.baseline and method.mixes == "world" and job.gpus_per_host > 1
    others = 1 - 1 / (job.workers if is_one_ring else job.gpus_per_host)
    if method.cached:
        return others * (job.all_gather_bytes + job.reductions * job.reduced_bytes)
    return others * (job.fsdp_bytes if method.sharded else 2 * job.gradient_bytes)


def missing_resources(job: Job, method: Method, gpu_limit: float, host_limit: float) -> list[str]:
    """Return a phrase for each thing that a method needs to fit these bytes per GPU and per host."""
    missing = []
    if memory_per_gpu(job, method) > gpu_limit:
        phrase, job = _changed_to_fit(job, gpu_limit, method)
        missing.append(phrase)
    host_bytes = memory_per_host(job, method)
    if host_bytes > host_limit:
        missing.append(f"{math.ceil(host_bytes / 1e9)} GB of host memory")
    return missing


def _changed_to_fit(job: Job, limit: float, method: Method) -> tuple[str, Job]:
    """Return, as a phrase, what a method would fit into `limit` bytes per GPU with, and the job with that change."""
    room = limit - job.activations
    if room <= 0:
        return _fewer_activations(job, limit, method)
    if method.sharded:
        return _enough_shards(job, limit, method)
    needed = memory_per_gpu(job, method) - job.activations
    if method.options or method.key == "ddp":
        return f"the model sharded (FSDP2, ZeRO-3) on {math.ceil(needed / room)} GPUs per host", job
    return "a larger GPU, because this hook needs the whole model on each", job


def micro_batches(tokens_per_gpu: float, limit: float) -> tuple[int, float]:
    """Return the number of micro-batches per step, and the tokens in each."""
    ratio = tokens_per_gpu / limit
    # People write 8K for 8192 and 1M for 2**20, and that difference of up to 5% must not add a micro-batch.
    count = round(ratio) if math.isclose(ratio, round(ratio), rel_tol=0.05) else math.ceil(ratio)
    return count, tokens_per_gpu / count


def split_micro_batches(job: Job, parts: int) -> Job:
    """Return the job with each micro-batch split into `parts` smaller ones."""
    return replace(
        job,
        accumulation=job.accumulation * parts,
        activations=job.activations / parts,
        micro_batch_tokens=job.micro_batch_tokens / parts,
        micro_batch_limit=job.micro_batch_limit / parts,
    )


def _on_gpus(job: Job, gpus: int) -> Job:
    """Return the job on this many GPUs, which divide the same tokens per step into other micro-batches."""
    resized = replace(job, workers=gpus, gpus_per_host=_gpus_per_machine(job), single_host=False)
    if not job.micro_batch_limit:
        return resized
    tokens_per_step = job.workers * job.accumulation * job.micro_batch_tokens
    accumulation, tokens = micro_batches(tokens_per_step / gpus, job.micro_batch_limit)
    activations = job.activations * tokens / job.micro_batch_tokens
    return replace(resized, accumulation=accumulation, activations=activations, micro_batch_tokens=tokens)


def _gpus_per_machine(job: Job) -> int:
    return job.workers if job.single_host else job.gpus_per_host


def _fewer_activations(job: Job, limit: float, method: Method) -> tuple[str, Job]:
    """Return the activations that leave half of a GPU to the model, and what else the model needs."""
    parts = math.ceil(2 * job.activations / limit)
    means = "a smaller micro-batch" if job.gradient_checkpointing else "a smaller micro-batch or gradient checkpointing"
    phrase = f"1/{parts} of the activations ({means})"
    smaller = split_micro_batches(job, parts)
    if memory_per_gpu(smaller, method) <= limit:
        return phrase, smaller
    rest, changed = _changed_to_fit(smaller, limit, method)
    return f"{phrase} and {rest}", changed


def _enough_shards(job: Job, limit: float, method: Method) -> tuple[str, Job]:
    """Return over how many GPUs in whole hosts a replica must be sharded to fit."""
    run = _as_run(job, method)
    own = method.memory + _temporary_memory(run, method)
    per_host = _gpus_per_machine(job)

    def fits(candidate: Job, shards: int) -> bool:
        extra = own if method.mixes == "world" else own * run.gpus_per_host / shards + memory.ROUND
        return memory.training(replace(_as_run(candidate, method), gpus_per_host=shards), sharded=True) + extra <= limit

    # Micro-batches do not shrink steadily as GPUs are added, so bisect with today's and then check each size.
    sizes = range(_shards(run, method) + per_host, MOST_GPUS, per_host)
    first = bisect_left(sizes, True, key=lambda size: fits(job, size))
    for size in sizes[first:]:
        if method.mixes == "world":
            phrase = f"{size} GPUs"
            changed = _on_gpus(job, size)
        elif 2 * size > job.workers:  # There must be at least two shard groups.
            phrase = f"{2 * size} GPUs in shard groups of {size}"
            changed = replace(_on_gpus(job, 2 * size), shard_group_size=size)
        elif job.workers % size == 0:
            phrase = f"{size} GPUs per shard group"
            changed = replace(job, shard_group_size=size)
        else:
            continue
        if fits(changed, size):
            return phrase, changed
    return "a larger GPU", job


def _best_of_each(rows: Iterable[Row]) -> list[Row]:
    """Return each method's fastest variant that fits into memory, or else its smallest."""
    best: dict[tuple[str, bool], Row] = {}
    for row in rows:
        method = row.method
        key = method.name if row.plain or method.caches_on_host else method.kind, method.cached
        best[key] = better(best.get(key, row), row)
    return list(best.values())
