"""Convert the measured losses into the data of `decent-opt plan`: each method's steps to DDP's loss, relative to DDP.

    python -m benchmarks.studies          writes decent_opt/theory/studies.json from benchmarks/results, and prints it

A method whose loss is higher than DDP's after equal steps needs more steps. The conversion from loss to steps is
calibrated with a single worker, which sees 1/n of the data and is assumed to need n times the steps to match DDP.
`second_host` needs no such assumption, because it has complete schedules of several lengths.

New data changes the output of `decent-opt plan`, which `tests/cli/test_plan.py` compares with the example in
docs/plan.md. A study stays in the file until newer runs replace it.
"""

from __future__ import annotations

import json
import math
import statistics
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from rich.console import Console
from rich.table import Table

from benchmarks import jsonl, sparse_shares
from benchmarks.methods import averager, find
from benchmarks.second_host.plan import FAST, SLOW, schedules
from benchmarks.second_host.protocol import PLAIN as BF16_DDP
from benchmarks.second_host.protocol import RESULTS as SECOND_HOST
from benchmarks.second_host.protocol import seconds_alone, valid_rows
from benchmarks.time_to_quality.protocol import EVALUATIONS, JOBS, PLAIN, RESULTS
from benchmarks.tiny_gpt import SIZES as TINY_SIZES
from benchmarks.workers import ALLREDUCE, RATES, Case
from decent_opt.config.presets import SIGN_GAMMA
from decent_opt.theory.evidence import Study, studies
from decent_opt.theory.methods import CPD, CYCLIC, quantized_key
from decent_opt.theory.time import steps_to_equal_loss

OUTPUT = Path(__file__).resolve().parents[1] / "decent_opt" / "theory" / "studies.json"
DDP, ALONE = "ddp", "alone"


class Task(NamedTuple):
    """The settings that all runs of a study share."""

    task: str
    optimizer: str
    pretrained: bool
    parameters: int
    steps: int
    workers: int


class Run(NamedTuple):
    """One run. `period` is the number of steps in which the whole model is exchanged once."""

    task: Task
    method: str
    period: int
    seed: int
    loss: float
    source: str


TEXT, TOPICS, PICTURES = "language model", "classify texts", "classify pictures"
# The planner's method and period for each of our rows in the two main benchmarks.
PRESETS = {
    "allreduce": (quantized_key(4), 1),
    "bits2": (quantized_key(2), 1),
    "sparse": (CYCLIC, 2),
    "cpd": (CPD, 8),
    "pd": ("parameters", 8),
}
SIZES = {"causal_lm": 426_624, "workers": 416_000, "adam_gap": 240_000}


def method_of(options: dict[str, Any], optimizer: str) -> tuple[str, int] | None:
    """Return the planner's method and period for options of `decentralize`, or None if it has no such method."""
    period, parts = options.get("period", 8), options.get("parts", 1)
    if options.get("algorithm") == "cpd-paper":  # It differs from the preset in Adam's steps, which that scales.
        is_preset = (options.get("gamma"), options.get("topology"), parts) == (SIGN_GAMMA, "auto", period)
        return (CPD, period) if is_preset and optimizer == "sgd" else None
    if options.get("overlap_steps"):
        return ("hidden", period) if options["overlap_steps"] == 1 and parts == period else None
    graphs = {"ring": "parameters", "one-peer-exponential": "one peer"}
    graph = graphs.get(options.get("topology", "ring"))
    return (graph, period) if graph and options.keys() <= {"algorithm", "period", "topology"} else None


def recipes() -> Iterator[Run]:
    """Yield the runs of `loss.py`: the recipe causal_lm with SGD."""
    names = {"ddp": (DDP, 1), "ddp-bf16": ("bf16", 1), "powersgd": ("powersgd", 1)}
    for row in jsonl.read(jsonl.RESULTS / "loss.jsonl"):
        method = find(row["method"])
        known = names.get(row["method"])
        if method.function is averager:
            known = "average", method.options["period"]
        elif method.options.get("algorithm") in ("pd", "cpd-paper"):
            known = method_of(method.options, "sgd")
        if known:
            steps, loss = row["curve"][-1]
            task = Task(TEXT, "sgd", False, SIZES["causal_lm"], steps, row["workers"])
            yield Run(task, *known, row["seed"], loss, "loss.jsonl")


def defaults() -> Iterator[Run]:
    """Yield the runs of `recipe_defaults.py`: the recipes causal_lm and text_classification."""
    tasks = {
        "causal_lm": Task(TEXT, "sgd", False, SIZES["causal_lm"], 240, 4),
        "text_classification": Task(TOPICS, "adamw", True, 22_716_296, 240, 4),
    }
    for row in jsonl.read(jsonl.RESULTS / "recipe_defaults.jsonl"):
        options = {"topology": "ring", **row["change"]}
        if row["method"] == "cpd":
            options = {"algorithm": "cpd-paper", "parts": options.get("period", 8), "order": "fresh", **options}
            if options["order"] != "paper":
                continue
        if (task := tasks.get(row["task"])) is None:
            continue
        if known := (DDP, 1) if row["method"] == "ddp" else method_of(options, task.optimizer):
            yield Run(task, *known, row["seed"], row["loss"], "recipe_defaults.jsonl")


def fine_tuning() -> Iterator[Run]:
    """Yield the runs of `fine_tuning.py`: three seeds with AdamW, including the single-worker baseline."""
    names = {"DDP all-reduce": (DDP, 1), "PD, ring, p=8": ("parameters", 8)}
    for name, task, pretrained in (("text", TOPICS, True), ("images", PICTURES, False)):
        file = f"fine_tuning_{name}.json"
        for row in json.loads((jsonl.RESULTS / file).read_text("utf-8")):
            known = (ALONE, 1) if row["workers"] == 1 else names.get(row["name"])
            if known:
                shared = Task(task, "adamw", pretrained, row["parameters"], row["steps"], 4)
                yield Run(shared, *known, row["seed"], row["loss"], file)
                if known[0] == DDP and name == "text":  # recipe_defaults.py ran this recipe's DDP only with seed 0
                    yield Run(shared, *known, row["seed"], row["loss"], "recipe_defaults.jsonl")


def virtual_workers() -> Iterator[Run]:
    """Yield the runs of `workers.py` and `adam_gap.py`, which train small GPTs."""
    for row in jsonl.read(jsonl.RESULTS / "workers.jsonl"):
        if row["clip"] != 1 or row["lr"] != RATES[row["optimizer"]]:
            continue
        options = row["options"]
        if options.startswith(ALLREDUCE) or row["optimizer"] == "muon":
            continue
        known = (DDP, 1) if options == DDP else method_of(json.loads(options), row["optimizer"])
        if known:
            task = Task(TEXT, row["optimizer"], False, SIZES["workers"], row["steps"], row["workers"])
            yield Run(task, *known, row["seed"], row["loss"], "workers.jsonl")
    for row in jsonl.read(jsonl.RESULTS / "adam_gap.jsonl"):
        usual = row["rule"] == "trend" and (row["warmup"], row["outer"]) == (0.3, 0.5)  # as docs/papers.md advises
        if row["batch"] == 8 and (usual or row["rule"] == "ddp"):
            task = Task(TEXT, "adamw", False, SIZES["adam_gap"], 160, row["n"])
            known = ("parameters", 8) if usual else (DDP, 1)
            yield Run(task, *known, row["seed"], row["loss"], "adam_gap.jsonl")


def quantized() -> Iterator[Run]:
    """Yield the runs of the quantized all-reduce and of DDP at the same learning rate, except those with Muon."""
    for file, parameters in (("workers.jsonl", SIZES["workers"]), ("workers_tiny.jsonl", sum(TINY_SIZES))):
        rows = jsonl.read(jsonl.RESULTS / file)
        for row in rows:
            if row["options"].startswith(ALLREDUCE) and row["optimizer"] != "muon":
                task = Task(TEXT, row["optimizer"], False, parameters, row["steps"], row["workers"])
                bits = int(row["options"].removeprefix(ALLREDUCE))
                yield Run(task, quantized_key(bits), 1, row["seed"], row["loss"], file)
                alike = {name: row[name] for name in Case._fields} | {"options": DDP}
                ddp = next(other for other in rows if alike.items() <= other.items())
                yield Run(task, DDP, 1, row["seed"], ddp["loss"], file)


def blocks() -> Iterator[Run]:
    """Yield the runs of `blocks_transformer.py`: m/n blocks, DDP and the single-worker baseline."""
    names = {"all-reduce": DDP, "error feedback": "blocks", "one worker alone": ALONE}
    bases = {"SGD, momentum 0.9, lr 0.1": "sgd", "AdamW, lr 0.002": "adamw"}
    for row in jsonl.read(jsonl.RESULTS / "blocks_transformer.jsonl"):
        if row["base"] in bases and row["method"] in names:
            task = Task(TEXT, bases[row["base"]], False, SIZES["causal_lm"], 600, 4)
            yield Run(task, names[row["method"]], 1, row["seed"], row["loss"], "blocks_transformer.jsonl")


def time_to_quality() -> Iterator[Run]:
    """Yield the runs of `time_to_quality`, except `blocks`, which the planner offers with other options."""
    kinds = {"finetune": "masked tokens", "classify": TOPICS, "scratch": TEXT}
    names = {PLAIN: (DDP, 1), "ddp-bf16": ("bf16", 1), "powersgd-4": ("powersgd", 1), **PRESETS}
    names["sparse-half"] = names.pop("sparse")
    for row in jsonl.read(RESULTS):
        if row["kind"] != "quality" or row["method"] not in names:
            continue
        job = JOBS[row["job"]]
        task = Task(kinds[row["job"]], "adamw", bool(job.pretrained), row["parameters"], job.steps, job.hosts)
        yield Run(task, *names[row["method"]], row["seed"], row["test"]["loss"], RESULTS.name)
        if row["method"] == "bits2":  # `sparse` with whole gradients
            yield Run(task, CYCLIC, 1, row["seed"], row["test"]["loss"], RESULTS.name)
        if (row["job"], row["method"]) == ("finetune", PLAIN):
            # No single worker has trained on this task. The plain run stands in, when it has seen as much data.
            curve = [score["loss"] for score in row["validation"]]
            gap = curve[EVALUATIONS // job.hosts - 1] - curve[-1]
            yield Run(task, ALONE, 1, row["seed"], row["test"]["loss"] + gap, RESULTS.name)


def second_host(rows: Sequence[jsonl.Row]) -> Iterator[Study]:
    """Yield the studies of `second_host`. One host's schedules of several lengths convert a loss into steps."""

    def steps_alone(run: jsonl.Row) -> float:
        return seconds_alone(run["loss"], schedules(rows, run["seed"]), of="steps")

    for plain in jsonl.select(rows, kind="time", method=BF16_DDP, mbit=FAST):
        for name, (method, period) in PRESETS.items():
            if runs := jsonl.select(rows, kind="time", method=name, mbit=SLOW):
                factor = steps_alone(plain) / statistics.mean(map(steps_alone, runs))
                task = Task(TEXT, "adamw", True, plain["parameters"], plain["steps"], plain["hosts"])
                gap = jsonl.find(runs, {"seed": plain["seed"]})["loss"] - plain["loss"]
                found = {"seeds": len(runs), "source": SECOND_HOST.name, "loss_gap": round(gap, 3)}
                yield Study(method, period, round(factor, 3), **task._asdict(), **found)


def shares() -> Iterator[Study]:
    """Yield the studies of `sparse_shares.py` in which a sharded model is fine-tuned at a usual rate."""
    rows = jsonl.read(sparse_shares.RESULTS)
    for case in sparse_shares.CALIBRATED:
        if case.is_sharded and case.lr == sparse_shares.USUAL_RATE and case.slices != sparse_shares.AUTO:
            row = jsonl.find(rows, case._asdict())
            task = Task("masked tokens", "adamw", True, row["parameters"], case.steps, JOBS[case.job].hosts)
            gap = row["loss"] - sparse_shares.loss_of(case.plain, rows)
            found = {"seeds": 1, "source": sparse_shares.RESULTS.name, "loss_gap": round(gap, 3)}
            yield Study(CYCLIC, case.slices, round(sparse_shares.step_factor(case, rows), 3), **task._asdict(), **found)


def fitted(runs: list[Run]) -> list[Study]:
    """Return a study for each method and task, comparing each run with DDP's run of the same seed and results file."""
    losses = defaultdict[tuple[Task, str, str, int], dict[int, float]](dict)
    for run in runs:
        losses[run.task, run.source, run.method, run.period][run.seed] = run.loss
    worth = {}  # the decrease in loss per doubling of the steps, for each kind of training
    for (task, source, method, _), alone in losses.items():
        if method == ALONE:
            together = losses[task, source, DDP, 1]
            gap = statistics.mean(alone.values()) - statistics.mean(together.values())
            worth[task.task, task.optimizer, task.pretrained] = gap / math.log2(task.workers)
    found = []
    for (task, source, method, period), own in losses.items():
        reference = losses.get((task, source, DDP, 1), {})
        excesses = [loss - reference[seed] for seed, loss in own.items() if seed in reference]
        if method not in (DDP, ALONE) and excesses:
            gap = statistics.mean(excesses)
            factor = steps_to_equal_loss(gap, worth[task.task, task.optimizer, task.pretrained])
            study = Study(method, period, round(factor, 3), **task._asdict(), seeds=len(excesses), source=source)
            found.append(replace(study, loss_gap=round(gap, 3)))
    return found


def merged(earlier: Sequence[Study], newer: Sequence[Study]) -> list[Study]:
    """Merge two lists of studies in the data file's order. A newer study replaces an older one of its setting."""
    found = {replace(study, factor=0, seeds=0, loss_gap=0): study for study in (*earlier, *newer)}
    return sorted(found.values(), key=lambda study: (study.method, study.period, study.source, study.workers))


def main() -> None:
    readers = (recipes, defaults, fine_tuning, virtual_workers, quantized, blocks, time_to_quality)
    runs = [run for read in readers for run in read()]
    found = merged(studies(), [*fitted(runs), *shares(), *second_host(valid_rows(SECOND_HOST))])
    OUTPUT.write_text("[\n" + ",\n".join(json.dumps(vars(study)) for study in found) + "\n]\n", "utf-8")
    table = Table(*Study.__annotations__)
    for study in found:
        table.add_row(*(str(value) for value in vars(study).values()))
    Console(width=170).print(table)


if __name__ == "__main__":
    main()
