"""Measure how soon each method reaches the quality of tuned plain training. PROTOCOL.md has the rules.

    python -m benchmarks.time_to_quality missing    list the missing runs, with their estimated time
    python -m benchmarks.time_to_quality train      tune, and train without a bandwidth limit
    python -m benchmarks.time_to_quality time       do the runs on limited links; needs tuning and an idle machine
    python -m benchmarks.time_to_quality all        `train`, then `time`
    python -m benchmarks.time_to_quality report     write the tables and draw the chart from the stored runs
    python -m benchmarks.time_to_quality smoke      try each method for three steps, and store nothing

Each run appends a row to the output, and stored runs are not repeated. Runs need root, iproute2 and a model from
Hugging Face.
"""

from __future__ import annotations

import argparse
import signal
import tempfile
from pathlib import Path

from benchmarks import jsonl
from benchmarks.cluster import why_not
from benchmarks.time_to_quality import plan, report
from benchmarks.time_to_quality.plan import Run
from benchmarks.time_to_quality.protocol import JOBS, MBITS, RESULTS, TUNING_SEED, methods_of


def main() -> None:
    methods = sorted({name for job in JOBS.values() for name in methods_of(job)})
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("command", choices=["missing", "train", "time", "all", "report", "smoke"])
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=list(JOBS), help="the report always has all")
    parser.add_argument("--methods", nargs="+", choices=methods, default=methods, help="tuning is never left out")
    parser.add_argument("--output", type=Path, default=RESULTS, help="the report goes beside it, as .md and .svg")
    options = parser.parse_args()
    rows = jsonl.read(options.output)
    for row in rows:
        if row["fingerprint"] != plan.fingerprint(row["job"], row["method"]):
            parser.error(f"--output has runs of {row['method']} in {row['job']} with other settings. Name a new file.")

    def is_wanted(run: Run) -> bool:
        other_stage = "train" if run.mbit else "time"
        is_named = run.job in options.jobs and (run.kind == "tune" or run.method in options.methods)
        return is_named and options.command != other_stage

    if options.command == "missing":
        print(plan.describe([run for run in plan.missing(rows) if is_wanted(run)]))
        return
    if options.command == "report":
        if not rows:
            raise SystemExit("No results exist yet. The command `all` measures them.")
        report.draw(rows, options.output.with_suffix(".svg"))
        options.output.with_suffix(".md").write_text(report.tables(rows), "utf-8")
        print(report.tables(rows))
        return

    if options.command != "smoke" and not any(map(is_wanted, plan.missing(rows))):
        print(plan.describe([]))
        return
    if (reason := why_not()) is not None:
        raise SystemExit(f"time_to_quality: {reason}")
    from benchmarks.time_to_quality import runs  # The report needs none of its dependencies.

    for end in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(end) != signal.SIG_IGN:  # as under nohup
            signal.signal(end, signal.default_int_handler)  # An exception, so that the cluster is removed.
    with tempfile.TemporaryDirectory() as folder:
        if options.command == "smoke":
            for name, job in JOBS.items():
                trials = [Run("smoke", name, m, TUNING_SEED, job.first_lr, 0.9, MBITS[-1]) for m in methods_of(job)]
                for run in filter(is_wanted, trials):
                    print(runs.measure(run, Path(folder)), flush=True)
            return
        runs.measure_missing(options.output, is_wanted, Path(folder))
    left = [run for run in plan.missing(jsonl.read(options.output)) if is_wanted(run)]
    if left:
        raise SystemExit(f"These runs failed, were disturbed, or need `train` first:\n\n{plan.describe(left)}")


if __name__ == "__main__":
    main()
