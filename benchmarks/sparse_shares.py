"""Measure what each share of `sparse` costs a sharded model at several rates, in two jobs of `time_to_quality`.

    python -m benchmarks.sparse_shares                               print the stored results
    python -m benchmarks.sparse_shares --output runs/shares.jsonl    measure on this machine

These runs set the limits in `decent_opt/config/shares.py`, and give the planner each share's extra steps. A plain run
of half the length converts a loss into steps. Measuring needs root, iproute2 and a model from Hugging Face.
"""

from __future__ import annotations

import argparse
import json
import os
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks import jsonl
from benchmarks.cluster import Cluster, raise_on_termination, why_not
from benchmarks.machine import provenance
from benchmarks.markdown import markdown
from benchmarks.time_to_quality.plan import Run
from benchmarks.time_to_quality.protocol import JOBS
from decent_opt.config.shares import weight_share_for

RESULTS = jsonl.RESULTS / "sparse_shares.jsonl"
UNSPREAD_RESULTS = jsonl.RESULTS / "sparse_shares_unspread.jsonl"  # of 0.7.0, which applied each slice at once
PLAIN = 0
AUTO = -1
SLOW_RATE = 2 * 10**6  # bits per second, for `AUTO`
BETA1 = 0.9
USUAL_RATE = 5e-5


class Case(NamedTuple):
    """One run. `slices` is 1 / tau, or `PLAIN`, or `AUTO` for the preset on a slow link."""

    job: str
    is_sharded: bool
    lr: float
    slices: int
    steps: int

    @property
    def plain(self) -> Case:
        """The reference. It has the job's own layout, which changes a plain run only by rounding."""
        return self._replace(slices=PLAIN, is_sharded=JOBS[self.job].is_sharded)

    @property
    def half_as_long(self) -> Case:
        return self.plain._replace(steps=self.steps // 2)


CASES = [
    *(Case("finetune", True, USUAL_RATE, slices, 240) for slices in (AUTO, 2, 4, 8, 16)),
    *(Case("finetune", True, lr, 2, 240) for lr in (1e-3, 3e-3)),
    *(Case("scratch", True, lr, 2, 400) for lr in (7.5e-4, 1.5e-3)),
]
CALIBRATED = [case for case in CASES if case.lr in (USUAL_RATE, 7.5e-4, 1e-3)]


def measure(case: Case, folder: Path) -> jsonl.Row:
    """Do a run on new hosts. `folder` keeps the tokenized data between runs."""
    import torch

    from benchmarks.time_to_quality import data
    from benchmarks.time_to_quality.launch import fork_module

    job = JOBS[case.job]
    data_file = folder / f"{case.job}.pt"
    if not data_file.exists():
        torch.save(data.prepare(job), data_file)
    model = data.model_of(job, torch.load(data_file)["tokens"], 0)
    rms = torch.nn.utils.parameters_to_vector(model.parameters()).square().mean().sqrt().item()
    options: dict[str, Any] | None = None if case.slices == PLAIN else {"algorithm": "sparse"}
    if case.slices > 0:
        options = {"algorithm": "sparse", "tau": 1 / case.slices, "weight_share": weight_share_for(case.slices)}
    method = "sparse" if case.job == "scratch" else "sparse-half"  # one that the job has; `options` replace its own
    run = Run("quality", case.job, "plain" if options is None else method, 0, case.lr, BETA1)
    changes = {"steps": case.steps, "is_sharded": case.is_sharded}
    with Cluster(job.hosts, SLOW_RATE if case.slices == AUTO else 0, name=f"do{os.getpid()}s") as cluster:
        arguments = json.dumps(changes), json.dumps(asdict(run)), str(data_file)
        row = fork_module(cluster, options, "benchmarks.time_to_quality.variant", *arguments)
    found = {"rms": round(rms, 4), "parameters": row["parameters"], "bits": row["bits"], "loss": row["test"]["loss"]}
    return case._asdict() | found | provenance()


def loss_of(case: Case, rows: Sequence[jsonl.Row]) -> float:
    return float(jsonl.find(rows, case._asdict())["loss"])


def steps_to_equal_loss(gap: float, per_doubling: float) -> float:
    """Return the factor on the steps that closes a gap in the loss, if twice the steps lower it by `per_doubling`."""
    return float(2 ** (gap / per_doubling))


def step_factor(case: Case, rows: Sequence[jsonl.Row]) -> float:
    """Return the steps that one of `CALIBRATED` needs to reach the plain run's loss, relative to that run."""
    plain = loss_of(case.plain, rows)
    return steps_to_equal_loss(loss_of(case, rows) - plain, loss_of(case.half_as_long, rows) - plain)


def table(rows: Sequence[jsonl.Row]) -> str:
    """Return the table of the manual."""

    def line(case: Case) -> dict[str, str]:
        row = jsonl.find(rows, case._asdict())
        has_float32_weights = case.job == "scratch"
        return {
            "Job": f"`{case.job}`, FSDP2",
            "Rate / RMS": f"{case.lr / row['rms']:.2g}",
            "`tau`": "`auto`" if case.slices == AUTO else f"1/{case.slices}",
            "Loss vs. plain": f"{row['loss'] / loss_of(case.plain, rows) - 1:+.1%}",
            "Steps vs. plain": f"{step_factor(case, rows) - 1:+.0%}" if case in CALIBRATED else "",
            "Bits per parameter and step": "" if has_float32_weights else f"{row['bits']:.2f}",
        }

    return markdown(list(map(line, CASES)))


def all_runs() -> Iterator[Case]:
    for case in CASES:
        yield from (case.plain, case, *([case.half_as_long] if case in CALIBRATED else []))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--output", type=Path, default=RESULTS, help="a new file measures all runs again")
    output = parser.parse_args().output
    raise_on_termination()
    with tempfile.TemporaryDirectory() as folder:
        for case in all_runs():
            if not jsonl.has(output, case._asdict()):
                if (reason := why_not()) is not None:
                    raise SystemExit(f"sparse_shares: {reason}")
                jsonl.append(output, measure(case, Path(folder)))
    print(table(jsonl.read(output)))


if __name__ == "__main__":
    main()
