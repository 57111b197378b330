"""Measure how much sooner several hosts reach a loss than one. PROTOCOL.md has the rules.

    python -m benchmarks.second_host missing    list the runs that the stored ones have determined, and that are missing
    python -m benchmarks.second_host train      tune, and do the runs without a bandwidth limit
    python -m benchmarks.second_host time       do the timed runs; needs tuning and an idle machine
    python -m benchmarks.second_host all        `train` and `time`
    python -m benchmarks.second_host report     write the tables and draw the chart from the stored runs

`--job trainer` selects the job with a GPU's proportions. `--hosts`, `--methods` and `--seeds` select among the missing
runs. This times `sparse` beside `cpd` with one seed:

    python -m benchmarks.second_host time --methods sparse cpd --seeds 0

Each run appends a row to the output, and stored runs are not repeated. Runs need root, iproute2, torchft and a model
from Hugging Face.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

from benchmarks import jsonl
from benchmarks.cluster import raise_on_termination, why_not
from benchmarks.second_host import plan, report
from benchmarks.second_host.protocol import (
    ALONE,
    COMPARISONS,
    HOSTS,
    METHODS,
    RESULTS,
    TRAINER_COMPARISONS,
    TRAINER_RESULTS,
    Run,
)
from benchmarks.time_to_quality.protocol import SEEDS

JOBS = {"loop": (COMPARISONS, RESULTS), "trainer": (TRAINER_COMPARISONS, TRAINER_RESULTS)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("command", choices=["missing", "train", "time", "all", "report"])
    parser.add_argument("--job", choices=JOBS, default="loop")
    parser.add_argument("--hosts", type=int, choices=HOSTS, help="run only the comparisons of this many hosts")
    parser.add_argument("--methods", nargs="+", choices=[ALONE, *METHODS], help="time only these methods")
    parser.add_argument("--seeds", nargs="+", type=int, choices=SEEDS, help="time only these seeds")
    parser.add_argument("--output", type=Path, help="the report goes beside it")
    options = parser.parse_args()
    of_job, stored = JOBS[options.job]
    options.output = options.output or stored
    comparisons = [comparison for comparison in of_job if options.hosts in (None, comparison.hosts)]

    def is_wanted(run: Run) -> bool:
        if not run.is_timed:
            return options.command != "time"
        is_selected = run.method in (options.methods or [run.method]) and run.seed in (options.seeds or SEEDS)
        return is_selected and options.command != "train"

    def missing() -> str:
        rows = jsonl.read(options.output)
        runs = (run for comparison in comparisons for run in plan.missing(rows, comparison))
        return "\n".join(dict.fromkeys(map(str, filter(is_wanted, runs))))

    if options.command == "report":
        rows = jsonl.read(options.output)
        if not report.measured(rows, of_job):
            raise SystemExit("No timed results exist yet. The command `all` measures them.")
        if options.job == "loop":
            report.draw(rows, options.output.with_suffix(".svg"))
        page = report.tables(rows) if options.job == "loop" else report.trainer_tables(rows)
        options.output.with_suffix(".md").write_text(page, "utf-8")
        print(page)
        return
    if options.command == "missing" or not missing():
        print(missing() or "No run is missing, or `train` must come first.")
        return
    if (reason := why_not()) is not None:
        raise SystemExit(f"second_host: {reason}")
    from benchmarks.second_host import runs  # The report needs none of its dependencies.

    raise_on_termination()
    with tempfile.TemporaryDirectory() as folder:
        runs.write_inputs(of_job[0].job, Path(folder))
        for comparison in comparisons:
            runs.measure_missing(options.output, comparison, is_wanted, Path(folder))
    if left := missing():
        raise SystemExit(f"These runs failed or were disturbed:\n\n{left}")


if __name__ == "__main__":
    main()
