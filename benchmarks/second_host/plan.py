"""Decide from the stored runs what tuning has chosen, which runs come next, and what each row's speed-up is."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from statistics import median

from benchmarks.jsonl import Row, select
from benchmarks.second_host.protocol import (
    ALONE,
    BITS_PER_STEP,
    LENGTHS,
    PAIR,
    PLAIN,
    REFERENCE,
    Comparison,
    Run,
    Settings,
    TrainerComparison,
    seconds_alone,
    tuning_score,
    whole_seconds,
)
from benchmarks.time_to_quality.protocol import SEEDS, TUNING_SEED


def missing(rows: Sequence[Row], comparison: Comparison) -> list[Run]:
    """Return a comparison's runs that are not stored, as far as the stored ones determine them."""
    return _lacking(rows, _tuning(rows, comparison.tuned_in)) or _lacking(rows, _runs(rows, comparison))


def settings_of(rows: Sequence[Row], method: str, comparison: Comparison) -> Settings:
    """Return the settings with which a method or one host runs in a comparison."""
    if not comparison.is_at_usual_rate:
        return _best(rows, method, comparison)
    if method == ALONE:
        return {"sequences": comparison.hosts * comparison.job.sequences}
    row = comparison.method(method)
    return _best(rows, row.tuned_as or method, comparison.tuned_in) | row.defaults


def bandwidth(rows: Sequence[Row], run: Run) -> int:
    """Return the bits per second of a timed run's link. In the Trainer's job, one host's runs of its turn set them."""
    comparison = run.comparison
    if not isinstance(comparison, TrainerComparison):
        return comparison.mbit * 10**6
    if run.method == ALONE:
        return 0
    if len(alone := schedules(rows, comparison, run.seed)) < len(LENGTHS):
        raise SystemExit(f"one host must be timed with seed {run.seed} first, because its step sets the bandwidth")
    return round(BITS_PER_STEP * alone[0]["parameters"] / host_step_seconds(alone, comparison))


def schedules(rows: Sequence[Row], comparison: Comparison, seed: int) -> list[Row]:
    """Return one host's complete schedules with a seed."""
    return select(rows, kind="time", method=ALONE, seed=seed, **asdict(comparison))


def plain_loss(rows: Sequence[Row], comparison: Comparison, seed: int) -> float | None:
    """Return DDP's loss with a seed, if it is known. One host with the same batches computes the same."""
    batch = {"sequences": comparison.hosts * comparison.job.sequences}
    found = select(schedules(rows, comparison, seed), steps=comparison.job.steps, settings=batch)
    found += select(rows, kind="loss", method=PLAIN, seed=seed, **asdict(comparison))
    return found[0]["loss"] if found else None


def host_step_seconds(rows: Sequence[Row], comparison: Comparison) -> float:
    """Return the time in which one of the hosts would compute its step, if it were as fast per token as one alone."""
    alone = select(rows, kind="time", method=ALONE, **asdict(comparison))
    return median(row["step_seconds"] * comparison.job.sequences / row["settings"]["sequences"] for row in alone)


def results(rows: Sequence[Row], method: str, comparison: Comparison) -> Iterator[Row]:
    """Yield a method's timed runs, each with its whole time, its speed-up and its loss relative to DDP's."""
    for row in select(rows, kind="time", method=method, **asdict(comparison)):
        is_whole = row["steps"] == comparison.job.steps
        scored = [row] if is_whole else select(rows, kind="loss", method=method, **asdict(comparison))
        if not scored or len(alone := schedules(rows, comparison, scored[0]["seed"])) < len(LENGTHS):
            continue
        loss = scored[0]["loss"]
        plain = plain_loss(rows, comparison, scored[0]["seed"])
        credited = max(loss, plain) if comparison.is_at_usual_rate else loss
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
            floor = plain if comparison.is_at_usual_rate else 0.0
            own, other = (seconds_alone(max(run["loss"], floor), alone) / run["seconds"] for run in (row, reference[0]))
            relative = own / other if other else None
        has_speedup = relative is not None and reference_speedups
        yield row | {
            "loss_gap": None if plain is None else row["loss"] / plain - 1,
            "relative_speed": relative,
            "speedup": relative * median(reference_speedups) if has_speedup else None,
        }


def _tuning(rows: Sequence[Row], comparison: Comparison) -> Iterator[Run]:
    """Yield the best trial so far of one host and of each rival, and its neighbors in each setting."""

    def trial(method: str, settings: Settings) -> Run:
        return Run("tune", method, comparison.hosts, comparison.lr, TUNING_SEED, comparison.job.steps, settings)

    names = [ALONE, *comparison.methods]
    if comparison.is_at_usual_rate:  # One host has nothing to tune, but its runs convert a rival's loss into time.
        alone = [_alone(trial(ALONE, settings_of(rows, ALONE, comparison)), length) for length in (1.0, 0.5)]
        yield from alone
        names = [] if _lacking(rows, iter(alone)) else comparison.methods
    for name in names:
        best = _best(rows, name, comparison)
        if comparison.is_at_usual_rate:
            best = best | comparison.method(name).defaults
        for key, values in comparison.method(name).choices.items():
            index = values.index(best[key])
            for value in (best[key], *values[max(0, index - 1) : index + 2]):
                run = trial(name, best | {key: value})
                yield _alone(run, 1.0) if name == ALONE else run


def _best(rows: Sequence[Row], method: str, comparison: Comparison) -> Settings:
    trials, alone = (select(rows, kind="tune", method=name, **asdict(comparison)) for name in (method, ALONE))
    if not trials:
        return comparison.method(method).start
    return min(trials, key=lambda row: tuning_score(row, trials, alone))["settings"]


def _runs(rows: Sequence[Row], comparison: Comparison) -> Iterator[Run]:
    """Yield a comparison's runs. Its rows take turns, so that a drift of the machine affects them alike."""
    steps = comparison.job.steps

    def run(method: str, seed: int) -> Run:
        return Run("time", method, comparison.hosts, comparison.lr, seed, steps, settings_of(rows, method, comparison))

    short_steps = {name: short for name in comparison.methods if (short := comparison.method(name).short_steps)}
    yield from (replace(run(name, SEEDS[0]), kind="loss") for name in short_steps)
    for seed in SEEDS:
        if names := _methods_in_turn(rows, comparison, seed):
            yield from (_alone(run(ALONE, seed), length) for length in LENGTHS)
        yield from (replace(run(name, seed), steps=short_steps.get(name, steps)) for name in names)
    if not isinstance(comparison, TrainerComparison):
        yield from (Run("pair", name, comparison.hosts, comparison.lr, seed) for seed in SEEDS for name in PAIR)


def _methods_in_turn(rows: Sequence[Row], comparison: Comparison, seed: int) -> list[str]:
    """In the Trainer's job, only `sparse` and the first turn's best rival have further turns, on two hosts."""
    if seed == SEEDS[0] or not isinstance(comparison, TrainerComparison):
        return comparison.methods
    if comparison.hosts > 2:
        return []
    rivals = [name for name in comparison.methods if comparison.method(name).config is None]
    first = [run for name in rivals for run in results(rows, name, comparison) if run["seed"] == SEEDS[0]]
    return ["sparse", *([max(first, key=lambda run: run["speedup"])["method"]] if len(first) == len(rivals) else [])]


def _alone(run: Run, length: float) -> Run:
    job = run.comparison.job
    return replace(run, steps=round(length * job.steps * run.hosts * job.sequences / run.sequences))


def _lacking(rows: Sequence[Row], runs: Iterator[Run]) -> list[Run]:
    found: list[Run] = []
    for run in runs:
        if run not in found and not select(rows, **asdict(run)):
            found.append(run)
    return found
