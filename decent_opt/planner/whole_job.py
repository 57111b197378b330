"""Estimate the network time of starting a job and of saving a checkpoint. Disks and downloads are not counted.

Shared storage is a file server behind one link like a host's. `benchmarks/whole_job.py` measures the local case.
"""

from __future__ import annotations

from dataclasses import dataclass

from decent_opt.planner import memory
from decent_opt.planner.hardware import Link
from decent_opt.planner.job import Job
from decent_opt.planner.methods import Method

COMPRESSED_AVERAGE_BITS = 4.7  # per parameter, of `local_steps/averages/compressed_average.py` on two hosts

# Round trips in which our control messages are awaited, from `benchmarks/whole_job.py --long-link`. A start connects
# about four groups between the hosts, and gloo connects their ranks one after the other.
START_ROUND_TRIPS = 70
START_ROUND_TRIPS_PER_RANK = 7
SAVE_ROUND_TRIPS = 45


@dataclass(frozen=True)
class OutsideSteps:
    """The seconds of a start and of one save, with a disk in each host and with shared storage."""

    start_local: float = 0.0
    start_shared: float = 0.0
    save_local: float = 0.0
    save_shared: float = 0.0


def outside_steps(job: Job, link: Link, method: Method) -> OutsideSteps:
    """Return the estimates for a job in the method's layout."""
    if job.hosts == 1:
        return OutsideSteps()
    remote = 1 - 1 / job.hosts
    is_ours = not method.is_plain
    is_zero3 = method.is_sharded and job.engine == "zero3"
    has_loader = job.pretrained and method.is_sharded and not job.replicates_weights and (is_zero3 or job.trainer)

    start = 0.0 if is_ours and job.pretrained else _plain_start_bytes(job, method, remote, has_loader)
    if method.caches_weights and not (job.replicates_weights or has_loader):  # The first forward pass fills the cache.
        start += remote * job.gathered_bytes
    readers = 1 if has_loader and not is_ours else job.hosts  # The frameworks' loaders read on rank 0 only.
    read = readers * job.gathered_bytes if job.pretrained else 0.0

    rate = link.backend_rate(job)
    save = 0.0  # seconds
    written = job.gradient_bytes + memory.moments(job) + (job.scattered_bytes if job.uses_zero else 0.0)
    if method.algorithm == "cpd":  # The replicas are averaged, and each has its own moments.
        save = 2 * remote * job.trained * COMPRESSED_AVERAGE_BITS / 8 / link.gloo_rate(job, job.hosts - 1)
        written += (job.hosts - 1) * memory.moments(job)
    elif is_zero3 and not is_ours:  # It gathers the 16-bit model, and then broadcasts it.
        save = (remote + 1) * job.gathered_bytes / rate

    round_trip = 2 * link.latency if is_ours else 0.0  # The frameworks' own round trips are not known.
    start_seconds = start / rate + (START_ROUND_TRIPS + START_ROUND_TRIPS_PER_RANK * job.workers) * round_trip
    save_seconds = save + SAVE_ROUND_TRIPS * round_trip
    return OutsideSteps(
        start_seconds, start_seconds + read / link.rate, save_seconds, save_seconds + written / link.rate
    )


def _plain_start_bytes(job: Job, method: Method, remote: float, has_loader: bool) -> float:
    """Return what the first host sends before the first step, if `remote` is the other hosts' share of the shards."""
    if not method.is_sharded:
        return job.weight_bytes
    if job.uses_zero:  # Loading under ZeRO-3 was measured to cost as much as two broadcasts and three all-gathers.
        return (2 + 3 * remote if has_loader else 1) * job.gathered_bytes
    return (1 + remote) * job.weight_bytes if has_loader else 0.0  # Accelerate broadcasts, and then scatters.
