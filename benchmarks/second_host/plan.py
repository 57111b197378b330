"""Decide from the stored runs what tuning has chosen, which runs come next, and what each row's speed-up is."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from statistics import median

from benchmarks.jsonl import Row, select
from benchmarks.second_host.protocol import (
    ALONE,
    JOB,
    LENGTHS,
    METHODS,
    PAIR,
    PLAIN,
    REFERENCE,
    TUNED_LR,
    USUAL_LR,
    Comparison,
    Run,
    Settings,
    method_of,
    seconds_alone,
    tuning_score,
    whole_seconds,
)
from benchmarks.time_to_quality.protocol import SEEDS, TUNING_SEED


def missing(rows: Sequence[Row], comparison: Comparison) -> list[Run]:
    """Return a comparison's runs that are not stored, as far as the stored ones determine them."""
    return _lacking(rows, _tuning(rows, comparison.hosts)) or _lacking(rows, _runs(rows, comparison))


def settings_of(rows: Sequence[Row], method: str, comparison: Comparison) -> Settings:
    """Return the settings with which a method or one host runs in a comparison."""
    if comparison.lr == TUNED_LR:
        return _best(rows, method, comparison.hosts)
    if method == ALONE:
        return {"sequences": comparison.hosts * JOB.sequences}
    return _best(rows, METHODS[method].tuned_as or method, comparison.hosts) | METHODS[method].defaults


def schedules(rows: Sequence[Row], comparison: Comparison, seed: int) -> list[Row]:
    """Return one host's complete schedules with a seed."""
    return select(rows, kind="time", method=ALONE, seed=seed, **asdict(comparison))


def plain_loss(rows: Sequence[Row], comparison: Comparison, seed: int) -> float | None:
    """Return DDP's loss with a seed, if it is known. One host with the same batches computes the same."""
    batch = {"sequences": comparison.hosts * JOB.sequences}
    found = select(schedules(rows, comparison, seed), steps=JOB.steps, settings=batch)
    found += select(rows, kind="loss", method=PLAIN, seed=seed, **asdict(comparison))
    return found[0]["loss"] if found else None


def host_step_seconds(rows: Sequence[Row], comparison: Comparison) -> float:
    """Return the time in which one of the hosts would compute its step, if it were as fast per token as one alone."""
    alone = select(rows, kind="time", method=ALONE, **asdict(comparison))
    return median(row["step_seconds"] * JOB.sequences / row["settings"]["sequences"] for row in alone)


def results(rows: Sequence[Row], method: str, comparison: Comparison) -> Iterator[Row]:
    """Yield a method's timed runs, each with its whole time, its speed-up and its loss relative to DDP's."""
    for row in select(rows, kind="time", method=method, **asdict(comparison)):
        scored = [row] if row["steps"] == JOB.steps else select(rows, kind="loss", method=method, **asdict(comparison))
        if not scored or len(alone := schedules(rows, comparison, scored[0]["seed"])) < len(LENGTHS):
            continue
        loss = scored[0]["loss"]
        plain = plain_loss(rows, comparison, scored[0]["seed"])
        credited = max(loss, plain) if comparison.lr == USUAL_LR else loss
        yield row | {
            "loss": loss,
            "loss_gap": None if plain is None else loss / plain - 1,
            "bits": scored[0]["bits"],
            "seconds": whole_seconds(row),
            "seconds_alone": seconds_alone(credited, alone),
            "speedup": seconds_alone(credited, alone) / whole_seconds(row),
            "steps_factor": max(run["steps"] for run in alone) / max(seconds_alone(credited, alone, of="steps"), 1),
        }


def pairs(rows: Sequence[Row], comparison: Comparison) -> Iterator[Row]:
    """Yield the runs of pairs. None of their times is divided by a time from the turns of one host.

    `relative_speed` compares a run with its pair's `cpd`, at the same loss. `speedup` multiplies that by the figure of
    `cpd` from the turns. Both are None unless that run of `cpd` had the same torch and CPU.
    """
    reference_speedups = [run["speedup"] for run in results(rows, REFERENCE, comparison)]
    paired = select(rows, kind="pair", **asdict(comparison))
    for row in paired:
        plain = plain_loss(rows, comparison, row["seed"])
        alone = schedules(rows, comparison, row["seed"])
        reference = select(paired, method=REFERENCE, **{key: row[key] for key in ("seed", "torch", "cpu")})
        relative = None
        if reference and len(alone) == len(LENGTHS):
            floor = plain if comparison.lr == USUAL_LR else 0.0
            own, other = (seconds_alone(max(run["loss"], floor), alone) / run["seconds"] for run in (row, reference[0]))
            relative = own / other if other else None
        has_speedup = relative is not None and reference_speedups
        yield row | {
            "loss_gap": None if plain is None else row["loss"] / plain - 1,
            "relative_speed": relative,
            "speedup": relative * median(reference_speedups) if has_speedup else None,
        }


def _tuning(rows: Sequence[Row], hosts: int) -> Iterator[Run]:
    """Yield the best trial so far of one host and of each rival, and its neighbors in each setting."""
    for name in (ALONE, *Comparison(hosts, TUNED_LR).methods):
        best = _best(rows, name, hosts)
        for key, values in method_of(name).choices.items():
            index = values.index(best[key])
            for value in (best[key], *values[max(0, index - 1) : index + 2]):
                run = Run("tune", name, hosts, TUNED_LR, TUNING_SEED, settings=best | {key: value})
                yield _alone(run, 1.0) if name == ALONE else run


def _best(rows: Sequence[Row], method: str, hosts: int) -> Settings:
    trials = select(rows, kind="tune", method=method, hosts=hosts)
    return min(trials, key=lambda row: tuning_score(row, trials))["settings"] if trials else method_of(method).start


def _runs(rows: Sequence[Row], comparison: Comparison) -> Iterator[Run]:
    """Yield a comparison's runs. Its rows take turns, so that a drift of the machine affects them alike."""

    def run(method: str, seed: int) -> Run:
        return Run(
            "time", method, comparison.hosts, comparison.lr, seed, settings=settings_of(rows, method, comparison)
        )

    short_steps = {name: steps for name in comparison.methods if (steps := METHODS[name].short_steps)}
    yield from (replace(run(name, SEEDS[0]), kind="loss") for name in short_steps)
    for seed in SEEDS:
        yield from (_alone(run(ALONE, seed), length) for length in LENGTHS)
        yield from (replace(run(name, seed), steps=short_steps.get(name, JOB.steps)) for name in comparison.methods)
    yield from (Run("pair", name, comparison.hosts, comparison.lr, seed) for seed in SEEDS for name in PAIR)


def _alone(run: Run, length: float) -> Run:
    return replace(run, steps=round(length * JOB.steps * run.hosts * JOB.sequences / run.sequences))


def _lacking(rows: Sequence[Row], runs: Iterator[Run]) -> list[Run]:
    found: list[Run] = []
    for run in runs:
        if run not in found and not select(rows, **asdict(run)):
            found.append(run)
    return found
