"""Rank the methods by their estimated time to DDP's loss, and recommend one.

`methods` lists the candidates, `time` and `memory` have the formulas, and `evidence` has the measured losses.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import reduce

from decent_opt.config.default_exchange import waiting_rounds
from decent_opt.theory import memory
from decent_opt.theory.evidence import ITSELF, Estimate, estimate
from decent_opt.theory.methods import FSDP, SIGN_CODEC, Method, averaging, methods
from decent_opt.theory.overhead import COUNTED_WORKERS, gpu_cost
from decent_opt.theory.time import Job, Link, Processor, seconds_per_step

WORTH_IT = 1.05
"""A method must be this many times faster than a simpler one to be recommended. The same holds for its variants: fewer
bits, a longer period, or a sharded model."""

TIE = 1.01
"""`onebit` is recommended unless another method with local steps is this many times faster."""


@dataclass(frozen=True)
class Row:
    """The estimates for one method.

    Attributes:
        seconds: The mean step time, including the warm-up and the first, blocking rounds of `onebit`.
        trains: The share of that time spent computing.
        to_loss: The time to DDP's loss, relative to the simplest baseline that fits; infinite if the loss is unknown.
        sent: The bytes that leave a host per step.
        estimate: The evidence on its loss, or None if there is none.
        needs: The total bytes per GPU.
        too_large: What would make it fit into a GPU's memory, or "" if it fits.
    """

    method: Method
    seconds: float
    trains: float
    to_loss: float
    sent: float
    estimate: Estimate | None
    needs: float
    too_large: str = ""

    @property
    def plain(self) -> bool:
        """Whether it is DDP, HSDP or FSDP without any compression."""
        return self.method.key == "ddp"

    @property
    def between(self) -> tuple[float, float | None] | None:
        """The lower and, if known, upper bound of `to_loss` for a job that is far from all measured runs."""
        if self.estimate is None or not self.estimate.is_far:
            return None
        per_factor = self.to_loss / self.estimate.factor
        return per_factor * self.estimate.least, self.estimate.most and per_factor * self.estimate.most


def plan(job: Job, link: Link, processor: Processor, sign_codec: float = SIGN_CODEC) -> list[Row]:
    """Return a row for each method's best variant, and one for the 4-bit all-reduce. The first is the recommendation.

    The others follow by their time to DDP's loss, and those that do not fit into memory come last. If nothing fits, the
    first row is the one that needs the least memory.
    """
    rows = [_row(job, link, processor, method) for method in methods(job, sign_codec)]
    reference = min((row for row in rows if row.plain), key=lambda row: bool(row.too_large))
    variants = [replace(row, to_loss=row.to_loss / reference.seconds) for row in rows]
    rows = _best_of_each(variants)
    recommended = _recommended(rows, job)
    launcher_default = _best_of_each(
        row for row in variants if row.method.quantized and row.method.options["bits"] == 4
    )
    rows += [row for row in launcher_default if row not in rows]
    return sorted(rows, key=lambda row: (row is not recommended, bool(row.too_large), row.to_loss))


def best_baseline(rows: Iterable[Row]) -> Row:
    """Return what one would run without this package: the fastest baseline that fits, or else the smallest."""
    baselines = [row for row in rows if row.method.baseline]
    baselines.sort(key=lambda row: (row.method.mixes == "world", row.method.sharded, not row.plain))
    return reduce(_better, baselines)


def is_suitable(row: Row, job: Job) -> bool:
    """Return whether one of this package's methods may be recommended for a job.

    It must have a measured loss, and `decent-opt run` must be able to start it. On a single host only `allreduce`
    qualifies: the others send through host memory, and its speed there is a guess.
    """
    method = row.method
    if row.estimate is None or not method.options or method.local_adamw:
        return False
    return method.quantized or not job.single_host


def _recommended(rows: list[Row], job: Job) -> Row:
    """Return the simplest row that no other beats by `WORTH_IT`, among the baselines and the suitable methods."""
    suitable = [row for row in rows if is_suitable(row, job)]
    quantized = [row for row in suitable if row.method.quantized]
    local = [row for row in suitable if row.method.local_steps and not row.too_large]
    local.sort(key=lambda row: row.to_loss * (1.0 if row.method.key == "common" else TIE))
    return reduce(_better, [*quantized, *local[:1]], best_baseline(rows))


def sooner(job: Job, link: Link, processor: Processor, sign_codec: float, method: str) -> tuple[str, float] | None:
    """Return the recommended method's name and its speedup over the one in use, or None if a change does not pay.

    Args:
        method: The key of the method in use.
    """
    rows = plan(job, link, processor, sign_codec)
    own = next((row for row in rows if row.method.key == method), None)
    best = rows[0]
    if own is None or own.estimate is None or best is own or own.to_loss < WORTH_IT * best.to_loss:
        return None
    return best.method.name, own.to_loss / best.to_loss


def _row(job: Job, link: Link, processor: Processor, method: Method) -> Row:
    """Return a method's estimates, with `to_loss` still in seconds per step of DDP."""
    host_seconds = 0.0
    if processor.is_gpu and (method.quantized or (method.local_steps and method.family in ("onebit", "cpd"))):
        method, host_seconds = _with_counted_cost(job, processor, method)
    broadcast = job.gradient_bytes / link.inside if method.shard_state else 0.0  # after the step, so not overlapped
    local = replace(job, step=max(job.step, inside_host(job, link, method)) + broadcast)
    seconds = seconds_per_step(local, link, processor, method.exchange)
    if method.warmup:
        averaged = seconds_per_step(
            local, link, processor, averaging(job, "shards" if method.shard_state else method.mixes)
        )
        seconds = method.warmup * averaged + (1 - method.warmup) * seconds
    if method.family == "onebit" and job.optimizer == "adamw":  # with SGD, no rounds block
        first = min(1.0, waiting_rounds(method.workers(job), pulled=method.key == "common") / job.steps)
        waited = seconds_per_step(local, link, processor, replace(method.exchange, when="waits", bucket=math.inf))
        seconds = first * waited + (1 - first) * seconds
    seconds += host_seconds / method.period
    known = _evidence(job, method)
    return Row(
        method,
        seconds,
        job.step / seconds,
        seconds * known.factor if known else math.inf,
        method.exchange.sent / method.exchange.period,
        known,
        needs := memory_per_gpu(job, method),
        "" if needs <= processor.memory else what_would_fit(job, processor.memory, method),
    )


def _with_counted_cost(job: Job, processor: Processor, method: Method) -> tuple[Method, float]:
    """Return the method with its counted memory traffic, and the seconds per exchange that the GPU waits for the host.

    Only the default 1-bit sync with AdamW was counted. Its variants and `cpd` are assumed to cost the same.
    """
    family = "allreduce" if method.quantized else "onebit"
    cost = gpu_cost(family, method.held(job), method.sharded, job.trains_in_bf16)
    # The ranks of a host that runs DDP each quantize a share of the gradients.
    copied_bytes = cost.copied_bytes / (job.gpus_per_host if method.quantized and method.mixes == "hosts" else 1)
    exchange = replace(method.exchange, codec=copied_bytes / job.nbytes)
    # The host launches kernels while the GPU runs earlier ones, so only the slower of the two counts.
    return replace(method, exchange=exchange), max(0.0, cost.host_seconds - copied_bytes / processor.copies)


def _evidence(job: Job, method: Method) -> Estimate | None:
    """Return what the measured runs say about a method's loss, or None if none of them applies."""
    if method.key == "ddp":
        return ITSELF
    if method.local_steps and job.eight_bit:  # every measured run corrects Adam's moments, which needs more bits
        return None
    return estimate(job, method.key, method.period, method.workers(job))


def memory_per_gpu(job: Job, method: Method) -> float:
    """Return the total bytes that a GPU holds with this method."""
    group = replace(job, gpus_per_host=_shards(job, method))
    # DDP allocates its buckets when it wraps the model, and keeps them although local steps never fill them.
    idle_buckets = memory.ddp_buckets(job) if method.local_steps and method.mixes == "ranks" else 0.0
    training = memory.training(group, method.sharded, method.shard_state)
    return training + method.memory + _temporary_memory(job, method) + idle_buckets


def _temporary_memory(job: Job, method: Method) -> float:
    """Return by how many bytes the counted peak of a method exceeds the formula for what it keeps."""
    held = method.held(job)
    if method.quantized:
        family, kept = "allreduce", memory.quantized(held, 4 / 32)
    elif method.key == "common" and job.optimizer == "adamw":
        remainders = held if job.trains_in_bf16 else 0.0
        family, kept = "onebit", memory.common(held, COUNTED_WORKERS, adam=True) + remainders
    else:
        return 0.0
    return max(0.0, gpu_cost(family, held, method.sharded, job.trains_in_bf16).peak_bytes - kept)


def _shards(job: Job, method: Method) -> int:
    """Return the number of GPUs that share a replica if it is sharded."""
    return job.workers if method.name == FSDP else job.gpus_per_host


def inside_host(job: Job, link: Link, method: Method) -> float:
    """Return the seconds per step of DDP's or FSDP's collectives inside a host, which overlap with compute."""
    if method.mixes == "ranks":
        return 0.0
    others = (job.gpus_per_host - 1) / job.gpus_per_host
    return others * (job.fsdp_bytes if method.sharded else 2 * job.gradient_bytes) / link.inside


def what_would_fit(job: Job, limit: float, method: Method) -> str:
    """Return, as a phrase, what a method that needs more than `limit` bytes per GPU would fit with."""
    room = limit - job.activations
    if room <= 0:
        return "a smaller micro-batch, or gradient checkpointing"
    needed = memory_per_gpu(job, method) - job.activations
    if method.sharded:
        whole = memory.unsharded_layers(job) + memory.ROUND  # on each GPU, however many there are
        if room <= whole:
            return "a larger GPU"
        gpus = math.ceil(_shards(job, method) * (needed - whole) / (room - whole))
        return f"{gpus} GPUs" if method.name == FSDP else f"{gpus} GPUs per host"
    if method.options or method.key == "ddp":
        return f"the model sharded (FSDP2, ZeRO-3) on {math.ceil(needed / room)} GPUs per host"
    return "a larger GPU, because this hook needs the whole model on each"


def _best_of_each(rows: Iterable[Row]) -> list[Row]:
    """Return each method's fastest variant that fits into memory, or else its smallest."""
    best: dict[str, Row] = {}
    for row in rows:
        key = row.method.name if row.method.key == "ddp" else row.method.kind
        best[key] = _better(best.get(key, row), row)
    return list(best.values())


def _better(simpler: Row, row: Row) -> Row:
    return row if _replaces(row, simpler) else simpler


def _replaces(row: Row, simpler: Row) -> bool:
    """Return whether a row is enough of an improvement over a simpler one."""
    for worse, other in ((row.too_large, simpler.too_large), (row.estimate is None, simpler.estimate is None)):
        if bool(worse) != bool(other):
            return bool(other)
    if row.too_large:
        return row.needs < simpler.needs
    return row.to_loss * WORTH_IT < simpler.to_loss
