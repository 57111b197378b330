"""What somebody who trains over a link could take, from the fastest way to DDP's loss to the slowest.

`methods` has what there is to choose from, `time` the formulas, `evidence` what is known of the losses.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace

from decent_opt.config.default_exchange import waiting_rounds
from decent_opt.theory import memory
from decent_opt.theory.evidence import ITSELF, Estimate, estimate
from decent_opt.theory.methods import (
    DDP,
    SHARDED_DDP,
    SIGN_CODEC,
    Method,
    averaging,
    methods,
)
from decent_opt.theory.time import Job, Link, Processor, seconds_per_step

WORTH_IT = 1.05
"""Another method has to be so many times sooner than plain DDP, which needs no care, to be the answer; and so have more
local steps, or a model in shards, than fewer and none. The same holds for fewer bits."""


@dataclass(frozen=True)
class Row:
    """What a method comes to.

    Attributes:
        seconds: per step, with the warm-up, and the first rounds about a common model, which wait.
        trains: share of the time in which the model is trained.
        to_loss: time to DDP's loss, over DDP's time; infinite where nobody has measured the loss.
        sent: bytes per step that leave a host.
        estimate: what is known of the loss; None: nothing.
        needs: bytes that a GPU holds in all.
        too_large: what would make it fit into a GPU's memory; "" where it does.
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
        """Is it DDP as it comes?"""
        return self.method.name in (DDP, SHARDED_DDP)

    @property
    def between(self) -> tuple[float, float | None] | None:
        """Of a job far from all that was measured: `to_loss` at least, and at most if that is known."""
        if self.estimate is None or not self.estimate.is_far:
            return None
        per_factor = self.to_loss / self.estimate.factor
        return per_factor * self.estimate.least, self.estimate.most and per_factor * self.estimate.most


def plan(job: Job, link: Link, processor: Processor, sign_codec: float = SIGN_CODEC) -> list[Row]:
    """A row for each method, with as many local steps as pay; the first is the answer.

    The others follow by their time to DDP's loss, and after them those that a GPU's memory cannot hold.
    """
    rows = [_row(job, link, processor, method) for method in methods(job, sign_codec)]
    plain = min((row for row in rows if row.plain), key=lambda row: (bool(row.too_large), row.method.name != DDP))
    if job.trainer and plain.method.name == DDP and not plain.too_large:  # shards only where a GPU cannot hold it
        rows = [row for row in rows if row.method.name != SHARDED_DDP]
    rows = [replace(row, to_loss=row.to_loss / plain.seconds) for row in rows]
    best = _best_of_each(rows)
    ddp_will_do = min((row.to_loss for row in best if not row.too_large), default=1.0) * WORTH_IT >= 1.0
    return sorted(
        best,
        key=lambda row: (bool(row.too_large), not (ddp_will_do and row.method is plain.method), row.to_loss),
    )


def sooner(job: Job, link: Link, processor: Processor, sign_codec: float, method: str) -> tuple[str, float] | None:
    """The best method for a run that trains by another one, and how many times sooner it is; None: go on as it is.

    Args:
        method: that of the run, by its key.
    """
    rows = plan(job, link, processor, sign_codec)
    own = next((row for row in rows if row.method.key == method), None)
    best = rows[0]
    if own is None or own.estimate is None or best is own or own.to_loss < WORTH_IT * best.to_loss:
        return None
    return best.method.name, own.to_loss / best.to_loss


def _row(job: Job, link: Link, processor: Processor, method: Method) -> Row:
    """What a method comes to; `to_loss` in seconds, for each of DDP's steps."""
    broadcast = job.nbytes / link.inside if method.shard_state else 0.0  # after the step, with nothing to hide behind
    local = replace(job, step=max(job.step, inside_host(job, link, method)) + broadcast)
    seconds = seconds_per_step(local, link, processor, method.exchange)
    if method.warmup:
        averaged = seconds_per_step(
            local, link, processor, averaging(job, "shards" if method.shard_state else method.mixes)
        )
        seconds = method.warmup * averaged + (1 - method.warmup) * seconds
    if method.options.get("topology") == "common":
        usual = waiting_rounds(method.workers(job), bool(method.options.get("momentum_pull")))
        first = min(1.0, method.options.get("waiting_rounds", usual) / job.steps)
        waited = seconds_per_step(local, link, processor, replace(method.exchange, when="waits", bucket=math.inf))
        seconds = first * waited + (1 - first) * seconds
    known = ITSELF if method.key == "ddp" else estimate(job, method.key, method.period, method.workers(job))
    return Row(
        method,
        seconds,
        job.step / seconds,
        seconds * known.factor if known else math.inf,
        method.exchange.sent / method.exchange.period,
        known,
        needs := memory.training(job, method.sharded, method.shard_state) + method.memory,
        "" if needs <= processor.memory else what_would_fit(job, processor.memory, method),
    )


def inside_host(job: Job, link: Link, method: Method) -> float:
    """Seconds that the ranks of a host exchange gradients, or shards, in each step; it hides behind their computation.

    FSDP2 and ZeRO 3 gather the parameters twice and scatter the gradients, DDP sums these.
    """
    others = (job.gpus_per_host - 1) / job.gpus_per_host
    times = {"ranks": 0, "hosts": 2, "shards": 3}[method.mixes]
    return times * others * job.nbytes / link.inside


def what_would_fit(job: Job, limit: float, method: Method) -> str:
    """In words; for a method that needs more than `limit` bytes."""
    room = limit - job.activations
    if room <= 0:
        return "smaller batches, or activation checkpointing"
    needed = memory.training(job, method.sharded) + method.memory - job.activations
    if method.sharded:
        whole = 2 * job.nbytes / memory.LAYERS + memory.ROUND  # on each GPU, however many there are
        if room <= whole:
            return "a larger GPU"
        return f"{math.ceil(job.gpus_per_host * (needed - whole) / (room - whole))} GPUs a host"
    if method.options or method.name == DDP:
        return f"the model in shards (FSDP2, ZeRO) on {math.ceil(needed / room)} GPUs a host"
    return "a larger GPU: this hook needs the whole model on each"


def _best_of_each(rows: Iterable[Row]) -> list[Row]:
    """Of the variants of a method that fit the one that is soonest at DDP's loss; if none does, the smallest."""
    best: dict[str, Row] = {}
    for row in rows:
        key = row.method.name if row.method.key == "ddp" else row.method.kind
        if key not in best or _replaces(row, best[key]):
            best[key] = row
    return list(best.values())


def _replaces(row: Row, simpler: Row) -> bool:
    """Is a variant worth its trouble next to one that needs less care?"""
    for worse, other in ((row.too_large, simpler.too_large), (row.estimate is None, simpler.estimate is None)):
        if bool(worse) != bool(other):
            return bool(other)
    if row.too_large:
        return row.needs < simpler.needs
    return row.to_loss * WORTH_IT < simpler.to_loss
