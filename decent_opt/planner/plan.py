"""Find the soonest way to plain training's loss: which method, in which layout, on how many of the cluster's hosts.

Fewer hosts keep the batch by accumulating more, so they need the same steps. The estimates come from `step_time`,
`extra_steps`, `whole_job`, `memory` and `host_memory`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from decent_opt.planner import host_memory, memory, step_time
from decent_opt.planner.extra_steps import steps_factor
from decent_opt.planner.hardware import Link, Processor
from decent_opt.planner.job import Job
from decent_opt.planner.methods import Layout, Method, methods
from decent_opt.planner.whole_job import OutsideSteps, outside_steps

ERROR = 0.3
"""The relative error of a step time: the largest that was found against emulated hosts and published DDP benchmarks."""

WORTH_IT = 1.1
"""A row must finish this many times sooner than a simpler one to be recommended instead."""

_EVERY_SIZE = 8  # hosts. Above that, only powers of two are tried.


@dataclass(frozen=True)
class Row:
    """The estimates for one method on some of the hosts.

    Attributes:
        job: The job on those hosts, as the method runs it.
        seconds: The mean step time.
        sent: The bytes that leave a host per step.
        steps_factor: The steps to plain training's loss, relative to plain training; infinite if it is unknown.
        gpu_bytes: The peak memory of a GPU.
        host_bytes: The peak host memory per host.
        fits: Whether the cluster has both.
    """

    job: Job
    method: Method
    seconds: float
    sent: float
    steps_factor: float
    outside_steps: OutsideSteps
    gpu_bytes: float
    host_bytes: float
    fits: bool

    @property
    def seconds_to_loss(self) -> float:
        """The time to plain training's loss, with the start and one save on local disks."""
        outside = self.outside_steps.start_local + self.outside_steps.save_local
        return self.steps_factor * self.job.steps * self.seconds + outside


def plan(job: Job, link: Link, processor: Processor) -> list[Row]:
    """Return a row for each method and number of hosts. The first is the recommendation, unless nothing fits.

    The others follow by their number of hosts, from the most to the fewest, and then by their time.
    """
    between = [hosts for hosts in range(2, job.hosts) if hosts <= _EVERY_SIZE or hosts.bit_count() == 1]
    sizes = dict.fromkeys([1, job.hosts, *between])  # in the order of preference
    rows = [row for hosts in sizes for row in rows_of(on_hosts(job, hosts), link, processor)]
    first = _recommended(rows)
    return sorted(rows, key=lambda row: (row is not first, -row.job.hosts, row.seconds_to_loss))


def rows_of(job: Job, link: Link, processor: Processor) -> list[Row]:
    """Return the rows on all of a job's hosts. A script with DDP is not asked to shard for a method that fits."""
    rows = [row_of(job, link, processor, method) for method in methods(job)]
    with_ddp = {row.method.algorithm for row in rows if row.fits and not row.method.is_sharded}
    return [row for row in rows if not (row.method.is_sharded and row.method.algorithm in with_ddp)]


def row_of(job: Job, link: Link, processor: Processor, method: Method) -> Row:
    """Return a method's estimates."""
    job = method.applied_to(job)
    method = step_time.fitted(job, link, processor, method)
    seconds, sent = step_time.step(job, link, processor, method)
    gpu_bytes = memory_per_gpu(job, method)
    host_bytes = memory_per_host(job, method)
    fits = gpu_bytes <= processor.memory and host_bytes <= processor.host_memory
    outside = outside_steps(job, link, method)
    return Row(job, method, seconds, sent, steps_factor(job, method), outside, gpu_bytes, host_bytes, fits)


def on_hosts(job: Job, hosts: int) -> Job:
    """Return the job on this many hosts, with the same tokens per step and per micro-batch."""
    accumulation = math.ceil(job.accumulation * job.hosts / hosts)
    return replace(job, workers=hosts * job.gpus_per_host, step=job.step * job.hosts / hosts, accumulation=accumulation)


def fastest(rows: Iterable[Row]) -> Row | None:
    """Return the row that fits and finishes soonest, if there is one."""
    return min((row for row in rows if row.fits), key=lambda row: row.seconds_to_loss, default=None)


def _recommended(rows: Sequence[Row]) -> Row:
    """Return the best of these rows, which are in the order of preference."""
    unchanged = [row for row in rows if row.fits and not row.method.changes_training]
    if not unchanged:  # The others need at least as much memory as plain training.
        plain = (row for row in rows if row.method.is_plain)
        return max(plain, key=lambda row: (row.job.hosts, row.method.layout is Layout.FULLY_SHARDED))
    best = _simplest(unchanged)
    # The extra steps are uncertain, so the training changes only if its steps are faster by more than the error.
    changes = [row for row in rows if row.fits and (1 + ERROR) * row.seconds < best.seconds]
    changes = [row for row in changes if WORTH_IT * row.seconds_to_loss < best.seconds_to_loss]
    return _simplest(changes) if changes else best


def _simplest(rows: Sequence[Row]) -> Row:
    """Return the first row that no other beats by `WORTH_IT`."""
    least = min(row.seconds_to_loss for row in rows)
    return next(row for row in rows if row.seconds_to_loss <= WORTH_IT * least)


def memory_per_gpu(job: Job, method: Method) -> float:
    """Return the peak bytes of a GPU."""
    job = method.applied_to(job)
    shards = method.shards(job)
    if method.algorithm == "cpd":
        return memory.with_cpd(job, method.is_sharded)
    nbytes = memory.training(replace(job, gpus_per_host=shards), method.is_sharded)
    if not method.is_sharded and job.workers > 1:
        nbytes += memory.ddp_buckets(job)
    if method.caches_weights:
        nbytes += memory.staging(job)
        if method.algorithm == "sparse" and not job.offload:
            nbytes += memory.public_weights(job, shards)
    elif not method.is_plain:
        nbytes += memory.quantized(job.nbytes / shards, 4 / 32) + step_time.delayed_bytes(job, method)
    return nbytes


def memory_per_host(job: Job, method: Method) -> float:
    """Return the peak bytes of host memory on each host."""
    job = method.applied_to(job)
    shards = method.shards(job)
    nbytes = host_memory.offloaded(job, shards).nbytes + cache_per_gpu(job, method)
    if method.algorithm == "cpd":
        nbytes += host_memory.with_cpd(job, shards)
    if method.algorithm == "sparse" and method.caches_weights and job.offload:
        nbytes += memory.public_weights(job, shards)
    return job.gpus_per_host * nbytes


def cache_per_gpu(job: Job, method: Method) -> float:
    """Return the bytes of host memory that count against the option `cache_gb`."""
    if not method.caches_weights:
        return 0.0
    return host_memory.cache(job).nbytes + (step_time.carry_bytes(job) if method.algorithm == "sparse" else 0.0)
