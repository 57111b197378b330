"""Decide from the planner's estimates between the default of `decent-opt run` and plain training.

`soonest` then compares the result with fewer hosts, and with the methods that change the training.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum
from functools import reduce

from decent_opt.theory.evidence import Estimate
from decent_opt.theory.methods import Method
from decent_opt.theory.whole_job import OutsideSteps

ERROR = 0.3
"""The relative error of a step time: the largest that was found against emulated hosts and published DDP benchmarks."""

WORTH_IT = 1.05
"""A variant must be this many times faster than a simpler one to replace it: fewer bits, a longer period, or a sharded
model."""


@dataclass(frozen=True)
class Row:
    """The estimates for one method.

    Attributes:
        seconds: The mean step time, including any warm-up.
        trains: The share of that time spent computing.
        to_loss: The time to DDP's loss, relative to the simplest baseline that fits; infinite if the loss is unknown.
        sent: The bytes that leave a host per step.
        estimate: The evidence on its loss, or None if there is none.
        needs: The total bytes per GPU.
        too_large: What would make it fit into memory, or "" if it fits.
        sent_between: The range of `sent` if it includes weight differences, whose size depends on the updates.
        host_bytes: The host memory per host, for the cache and for offloading.
        cache_bytes: The cache's part of it.
        pcie_seconds: The time per step of the copies from and to that memory, which overlap with compute.
        micro_batch_wait: The seconds per step that the GPU waits for traffic that every micro-batch repeats.
        steps_aside: Whether it is the default on a network so fast that the launcher leaves the training plain. The
            estimates are those with compression.
        compares: Whether it is the default on a network on which the launcher times both ways by itself.
        outside_steps: The network time of a start and of a save.
    """

    method: Method
    seconds: float
    trains: float
    to_loss: float
    sent: float
    estimate: Estimate | None
    needs: float
    too_large: str = ""
    sent_between: tuple[float, float] | None = None
    host_bytes: float = 0.0
    cache_bytes: float = 0.0
    pcie_seconds: float = 0.0
    micro_batch_wait: float = 0.0
    steps_aside: bool = False
    compares: bool = False
    outside_steps: OutsideSteps = field(default_factory=OutsideSteps)

    @property
    def plain(self) -> bool:
        """Whether it is a framework's own training, without any compression."""
        return self.method.key == "ddp"

    @property
    def hardly_waits(self) -> bool:
        """Whether so little of a step is spent waiting that no method could be worth it."""
        return WORTH_IT * self.trains > 1

    @property
    def between(self) -> tuple[float, float | None] | None:
        """The lower and, if known, upper bound of `to_loss` for a job that is far from all measured runs."""
        if self.estimate is None or not self.estimate.is_far:
            return None
        per_factor = self.to_loss / self.estimate.factor
        return per_factor * self.estimate.least, self.estimate.most and per_factor * self.estimate.most


class Verdict(str, Enum):
    """What the estimates say about the default. Only `soonest` finds fewer hosts or another method."""

    DEFAULT = "default"
    PLAIN = "plain"
    UNDECIDED = "undecided"
    NOTHING_FITS = "nothing fits"
    FEWER_HOSTS = "fewer hosts"
    OTHER_METHOD = "other method"


def verdict(rows: Sequence[Row]) -> Verdict:
    """Return whether the default or the best plain layout is faster by more than `ERROR`."""
    plain = best_baseline(rows)
    default = default_row(rows)
    if plain.too_large:  # The default needs at least the memory of its plain engine.
        return Verdict.NOTHING_FITS
    if default is None or default.too_large or default.steps_aside or plain.hardly_waits:
        return Verdict.PLAIN
    if is_clearly_faster(default, plain):
        return Verdict.DEFAULT
    return Verdict.PLAIN if is_clearly_faster(plain, default) else Verdict.UNDECIDED


def recommended(rows: Sequence[Row]) -> Row:
    """Return the row to run. If the estimates cannot decide, it is the default, which `--compare` then measures."""
    default = default_row(rows)
    if default is not None and verdict(rows) in (Verdict.DEFAULT, Verdict.UNDECIDED):
        return default
    best = best_baseline(rows)
    own = own_baseline(rows)
    if own.method.sharded and any(not row.method.sharded for row in rows):  # The job names no engine to keep.
        return best
    rivals = [best] if default is None or default.too_large or default.steps_aside else [best, default]
    # Another layout needs a change to the script, which a gain within the error does not justify.
    return best if own.too_large or any(is_clearly_faster(rival, own) for rival in rivals) else own


def is_clearly_faster(row: Row, other: Row) -> bool:
    """Return whether a row's step is shorter than another's by more than the estimates' error."""
    return (1 + ERROR) * row.seconds < other.seconds


def default_row(rows: Iterable[Row]) -> Row | None:
    """Return the row of the launcher's default: sharded across hosts if that was planned, and otherwise with DDP."""
    return max((row for row in rows if row.method.is_default), key=lambda row: row.method.cached, default=None)


def own_baseline(rows: Sequence[Row]) -> Row:
    """Return the script's engine without this package, with which the run report and `--compare` compare."""
    default = default_row(rows)
    is_sharded = default is not None and default.method.sharded
    plain = {row.method.mixes: row for row in rows if row.plain}
    return plain["world"] if is_sharded or "ranks" not in plain else plain["ranks"]


def best_baseline(rows: Iterable[Row]) -> Row:
    """Return what one would run without this package: the fastest baseline that fits, or else the most sharded."""
    baselines = [row for row in rows if row.method.baseline]
    baselines.sort(key=lambda row: (row.method.mixes == "world", row.method.sharded, not row.plain))
    best = reduce(better, baselines)
    if not best.too_large:
        return best
    # Another layout may need slightly less per GPU, but it offloads a whole replica to every host.
    return next((row for row in baselines if row.method.mixes == "world"), best)


def better(simpler: Row, row: Row) -> Row:
    """Return `row` if it is enough of an improvement, and otherwise `simpler`."""
    return row if _replaces(row, simpler) else simpler


def _replaces(row: Row, simpler: Row) -> bool:
    """Return whether a row is enough of an improvement over a simpler one."""
    for worse, other in ((row.too_large, simpler.too_large), (row.estimate is None, simpler.estimate is None)):
        if bool(worse) != bool(other):
            return bool(other)
    if row.too_large:
        return row.needs < simpler.needs
    if row.method.is_sparse:  # It is offered in the simplest layout that fits, so that it needs no other option.
        return False
    return row.to_loss * WORTH_IT < simpler.to_loss
