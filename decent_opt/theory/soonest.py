"""Find the soonest way to a job's loss: on how many of the cluster's hosts, and with which method.

Fewer hosts keep the batch by accumulating more, so they need the same steps. A method that changes the training needs
more steps, and is charged the most that it needed in any comparable test.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from decent_opt.theory.evidence import Study, worst_study
from decent_opt.theory.methods import DEFAULT_BITS, SIGN_CODEC, in_layout, methods, quantized_key
from decent_opt.theory.plan import plan, row_of
from decent_opt.theory.recommendation import ERROR, WORTH_IT, Row, best_baseline
from decent_opt.theory.time import Job, Link, Processor

_EVERY_SIZE = 8  # hosts. Above that, only powers of two are tried.
_BUS_LATENCY = 1e-5


@dataclass(frozen=True)
class Way:
    """A method on some of the hosts.

    Attributes:
        job: The job on those hosts.
        study: The test that gives the steps of a method that changes the training.
    """

    job: Job
    row: Row
    study: Study | None = None

    @property
    def hosts(self) -> int:
        """The number of machines."""
        return 1 if self.job.single_host else self.job.hosts

    @property
    def steps_factor(self) -> float:
        """The steps to plain training's loss, relative to plain training."""
        return 1.0 if self.study is None else max(1.0, self.study.factor)

    @property
    def seconds_at_equal_steps(self) -> float:
        """The time of the job's steps, with the start and one save on local disks."""
        outside = self.row.outside_steps
        return self.row.seconds * self.job.steps + outside.start_local + outside.save_local

    @property
    def seconds(self) -> float:
        """The time to plain training's loss."""
        return self.seconds_at_equal_steps + (self.steps_factor - 1) * self.job.steps * self.row.seconds


@dataclass(frozen=True)
class Choice:
    """The planner's verdict.

    Attributes:
        best: The way to run.
        unchanged: The best way on all hosts that does not change the training.
        fewest: The best such way on the fewest hosts that fit the job, or None if it needs all of them.
    """

    best: Way
    unchanged: Way
    fewest: Way | None = None


def soonest(rows: Sequence[Row], job: Job, link: Link, processor: Processor, sign_codec: float = SIGN_CODEC) -> Choice:
    """Return the verdict, given the result of `plan` for all hosts.

    More hosts must gain `WORTH_IT` over fewer, and another layout must gain more than the planner's error. A change of
    the training is compared with the 4-bit all-reduce in any layout. It must gain more than that error at equal steps,
    and still `WORTH_IT` with its additional steps.
    """
    unchanged = Way(job, rows[0])
    if job.single_host or rows[0].too_large:
        return Choice(unchanged, unchanged)
    smaller = [_unchanged(fewer, link, processor, sign_codec) for fewer in _on_fewer_hosts(job)]
    ways = [*(way for way in smaller if not way.row.too_large), unchanged]
    best = _simplest(ways)

    others = [other for way in ways if way.hosts > 1 for other in _other_methods(way, link, processor, sign_codec)]
    four_bits = [other for other in others if not other.row.method.changes_training]
    layouts = [other for other in four_bits if not other.row.method.is_default]
    if layouts := [layout for layout in layouts if (1 + ERROR) * layout.seconds < best.seconds]:
        best = _simplest(layouts)

    least = min(way.seconds for way in (best, *four_bits))
    faster = [other for other in others if (1 + ERROR) * other.seconds_at_equal_steps < least]
    if changes := [other for other in faster if WORTH_IT * other.seconds < least]:
        best = _simplest(changes)
    return Choice(best, unchanged, None if ways[0] is unchanged else ways[0])


def presets(job: Job, link: Link, processor: Processor, sign_codec: float = SIGN_CODEC) -> Iterator[Way]:
    """Yield the methods that change the training with their default options, if they fit and have been tested."""
    for method in filter(lambda method: method.is_preset, methods(job, sign_codec)):
        row = row_of(job, link, processor, method)
        period = (row.method if method.is_sparse else method).period
        study = worst_study(job, method.key, period, method.workers(in_layout(job, method.mixes)))
        if study is not None and not row.too_large and row.estimate:
            yield Way(job, row, study)


def _unchanged(job: Job, link: Link, processor: Processor, sign_codec: float) -> Way:
    """Return the best way that does not change the training. One host needs nothing but its framework."""
    if not job.single_host:
        return Way(job, plan(job, link, processor, sign_codec)[0])
    bus = replace(link, latency=_BUS_LATENCY).bus(job.workers)
    return Way(
        job, best_baseline(row_of(job, bus, processor, method) for method in methods(job) if method.key == "ddp")
    )


def _other_methods(way: Way, link: Link, processor: Processor, sign_codec: float) -> list[Way]:
    """Return the 4-bit all-reduces and the presets for a way's hosts, the least change first.

    A script with DDP is not asked to shard.
    """
    needs_shards = way.job.must_shard or not any(
        not (method.sharded or row_of(way.job, link, processor, method).too_large)
        for method in methods(way.job, sign_codec)
        if method.is_default
    )
    rows = [
        row_of(way.job, link, processor, method)
        for method in methods(way.job, sign_codec)
        if method.key == quantized_key(DEFAULT_BITS) and "cache_device" not in method.options
    ]
    candidates = [
        *(Way(way.job, row) for row in rows if not row.too_large),
        *presets(way.job, link, processor, sign_codec),
    ]
    found = [other for other in candidates if other.row.method.sharded == needs_shards]
    return sorted(found, key=lambda change: (change.steps_factor, change.row.method.local_steps))


def _simplest(ways: Sequence[Way]) -> Way:
    """Return the first way that no other beats by `WORTH_IT`."""
    least = min(way.seconds for way in ways)
    return next(way for way in ways if way.seconds <= WORTH_IT * least)


def _on_fewer_hosts(job: Job) -> Iterator[Job]:
    """Yield the job on 1, 2, ... hosts, with the same tokens per step and per micro-batch."""
    for hosts in range(1, job.hosts):
        if hosts > _EVERY_SIZE and hosts.bit_count() > 1:
            continue
        workers = hosts * job.gpus_per_host
        group = job.shard_group_size
        if group is not None and (workers <= group or workers % group):
            group = None
        yield replace(
            job,
            workers=workers,
            gpus_per_host=job.gpus_per_host if hosts > 1 else 1,
            single_host=hosts == 1,
            step=job.step * job.hosts / hosts,
            accumulation=math.ceil(job.accumulation * job.hosts / hosts),
            engine=job.engine or ("fsdp2" if job.must_shard else None),
            shard_group_size=group,
        )
