"""Decide from the stored runs what tuning has chosen, and which runs come next."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from statistics import median

from benchmarks.jsonl import Row, select
from benchmarks.second_host.protocol import (
    ALONE,
    BATCHES,
    JOB,
    LENGTHS,
    METHODS,
    MORE_LENGTHS,
    ON_FOUR_HOSTS,
    PLAIN,
    ROUND_TRIPS,
    SHORT_STEPS,
    USUAL_LR,
    Run,
    link_seconds,
    seconds_alone,
    whole_seconds,
)
from benchmarks.time_to_quality.protocol import SEEDS, TUNING_SEED

SLOW = min(ROUND_TRIPS)
FAST = max(ROUND_TRIPS)
JOB_BATCH = JOB.hosts * JOB.sequences


def missing(rows: Sequence[Row]) -> list[Run]:
    """Return the runs that are not stored, as far as the stored ones determine them."""
    return _lacking(rows, _tuning(rows)) or _lacking(rows, [*_timed(rows), *_untimed(rows)])


def best_lr(rows: Sequence[Row], batch: int) -> float:
    """Return the best learning rate so far for a batch of all hosts together."""
    return min(_trials(rows, batch), key=_loss, default={"lr": JOB.first_lr})["lr"]


def batch_alone(rows: Sequence[Row]) -> int:
    """Return the batch with which one host reaches a loss soonest."""
    return _soonest(rows, [row for batch in BATCHES for row in _trials(rows, batch)], SLOW)["sequences"]


def run_of(rows: Sequence[Row], method: str, mbit: int, hosts: int = JOB.hosts) -> Run:
    """Return a method's timed run with seed 0, and with the settings that tuning has chosen for a bandwidth."""
    accumulate = METHODS[method].accumulate
    sequences = JOB.sequences * accumulate
    trials = select(rows, kind="tune", method=method)
    setting = _soonest(rows, trials, mbit)["setting"] if trials else 0
    lr = best_lr(rows, hosts * sequences)
    return Run("time", method, hosts, sequences, JOB.steps // accumulate, lr, SEEDS[0], setting, mbit)


def schedules(rows: Sequence[Row], seed: int) -> list[Row]:
    """Return one host's complete schedules with a seed."""
    return select(rows, kind="time", method=ALONE, seed=seed)


def host_step_seconds(rows: Sequence[Row]) -> float:
    """Return the time in which one of two hosts would compute its step, if it were as fast per token as one alone."""
    return median(row["step_seconds"] * JOB.sequences / row["sequences"] for row in select(rows, kind="time", hosts=1))


def timed_rows(rows: Sequence[Row], method: str, mbit: int) -> list[Row]:
    """Return a method's timed runs that can be compared with one host, each with its whole time and its speed-up."""
    found = select(rows, kind="time", method=method, mbit=mbit)
    for short in select(rows, kind="short", method=method, mbit=mbit):
        found += [short | {"loss": whole["loss"]} for whole in select(rows, kind="time", method=method, mbit=FAST)]
    return [
        row | {"seconds": whole_seconds(row), "speedup": seconds_alone(row["loss"], alone) / whole_seconds(row)}
        for row in found
        if len(alone := schedules(rows, row["seed"])) >= len(LENGTHS)
    ]


def _tuning(rows: Sequence[Row]) -> list[Run]:
    runs = [_alone("tune", batch, 1, best_lr(rows, batch) * factor) for factor in (1, 2, 0.5) for batch in BATCHES]
    if _lacking(rows, runs):
        return runs
    rivals = [
        replace(run_of([], name, 0), kind="tune", lr=best_lr(rows, JOB_BATCH), seed=TUNING_SEED, setting=setting)
        for name, method in METHODS.items()
        for setting in method.settings
    ]
    return [_half_length(rows), *rivals]


def _timed(rows: Sequence[Row]) -> Iterator[Run]:
    """Yield the timed runs. One host's come next to those that they are compared with, in case the machine drifts."""
    batch = batch_alone(rows)
    lr = best_lr(rows, batch)
    yield from (run_of(rows, method, FAST) for method in METHODS)
    yield from (_alone("time", batch, length, lr, SEEDS[0]) for length in (*LENGTHS, *MORE_LENGTHS))
    for method in METHODS:
        run = run_of(rows, method, SLOW)
        yield replace(run, kind="short", steps=SHORT_STEPS) if method == PLAIN else run

    first_seed = {method: select(timed_rows(rows, method, SLOW), seed=SEEDS[0]) for method in METHODS}
    if all(first_seed.values()):
        ranking = sorted(METHODS, key=lambda method: -first_seed[method][0]["speedup"])
        ours = [method for method in ranking if METHODS[method].config]
        rivals = [method for method in ranking if method not in ours]
        yield from (_alone("time", batch, length, lr, seed) for length in LENGTHS for seed in SEEDS)
        yield from (
            replace(run_of(rows, method, SLOW), seed=seed) for seed in SEEDS for method in ours[:2] + rivals[:1]
        )


def _untimed(rows: Sequence[Row]) -> Iterator[Run]:
    yield _alone("loss", JOB.sequences, 1 / JOB.hosts, USUAL_LR, SEEDS[0])
    for name in METHODS:
        if not name.endswith("-accumulate"):  # At one rate, accumulation costs the same with any compression.
            yield replace(run_of(rows, name, SLOW), kind="loss", lr=USUAL_LR, mbit=0)
    for name in ON_FOUR_HOSTS:
        yield replace(run_of(rows, name, SLOW, hosts=4), kind="loss", mbit=0)


def _alone(kind: str, batch: int, length: float, lr: float, seed: int = TUNING_SEED) -> Run:
    return Run(kind, ALONE, 1, batch, round(length * JOB.steps * JOB_BATCH / batch), lr, seed)


def _half_length(rows: Sequence[Row]) -> Run:
    return _alone("tune", JOB_BATCH, 0.5, best_lr(rows, JOB_BATCH))


def _trials(rows: Sequence[Row], batch: int) -> list[Row]:
    return select(rows, kind="tune", method=ALONE, sequences=batch, steps=JOB.steps * JOB_BATCH // batch)


def _soonest(rows: Sequence[Row], trials: Sequence[Row], mbit: int) -> Row:
    """Return the tuning run that would have the lowest loss after equal times."""
    (half,) = select(rows, **asdict(_half_length(rows)))
    per_doubling = half["loss"] - min(map(_loss, _trials(rows, JOB_BATCH)))

    def seconds(row: Row) -> float:
        # Averaging's median step is the same work at every period, so its differences are the machine's drift.
        drift = row["step_seconds"] - min(trial["step_seconds"] for trial in trials)
        return row["cpu_seconds"] - (row["method"] == "averaging") * drift * row["steps"] + link_seconds(row, mbit)

    return min(trials, key=lambda row: _loss(row) + per_doubling * math.log2(seconds(row)))


def _loss(row: Row) -> float:
    return row["loss"] if math.isfinite(row["loss"]) else math.inf


def _lacking(rows: Sequence[Row], runs: Sequence[Run]) -> list[Run]:
    return [run for run in dict.fromkeys(runs) if not select(rows, **asdict(run))]
