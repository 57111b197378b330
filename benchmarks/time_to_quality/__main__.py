"""Compare each method's final quality with that of tuned plain training. PROTOCOL.md has the rules.

    python -m benchmarks.time_to_quality missing    list the missing runs
    python -m benchmarks.time_to_quality train      tune, and do the missing runs
    python -m benchmarks.time_to_quality report     write the tables from the stored runs
    python -m benchmarks.time_to_quality smoke      try each method for three steps, and store nothing

Each run appends a row to the output, and stored runs are not repeated. Runs need root, iproute2 and a model from
Hugging Face.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

from benchmarks import jsonl
from benchmarks.cluster import raise_on_termination, why_not
from benchmarks.time_to_quality import plan, report
from benchmarks.time_to_quality.plan import Run
from benchmarks.time_to_quality.protocol import JOBS, RESULTS, TUNING_SEED, methods_of


def main() -> None:
    methods = sorted({name for job in JOBS.values() for name in methods_of(job)})
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("command", choices=["missing", "train", "report", "smoke"])
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=list(JOBS), help="the report always has all")
    parser.add_argument("--methods", nargs="+", choices=methods, default=methods, help="tuning is never left out")
    parser.add_argument("--output", type=Path, default=RESULTS, help="the report goes beside it, as .md")
    options = parser.parse_args()
    rows = jsonl.read(options.output)
    for row in rows:
        if row["fingerprint"] != plan.fingerprint(row["job"], row["method"]):
            parser.error(f"--output has runs of {row['method']} in {row['job']} with other settings. Name a new file.")

    def is_wanted(run: Run) -> bool:
        return run.job in options.jobs and (run.kind == "tune" or run.method in options.methods)

    def missing() -> str:
        return "\n".join(map(str, filter(is_wanted, plan.missing(jsonl.read(options.output)))))

    if options.command == "report":
        if not rows:
            raise SystemExit("No results exist yet. The command `train` measures them.")
        options.output.with_suffix(".md").write_text(report.tables(rows), "utf-8")
        print(report.tables(rows))
        return
    if options.command == "missing" or (options.command == "train" and not missing()):
        print(missing() or "No run is missing.")
        return
    if (reason := why_not()) is not None:
        raise SystemExit(f"time_to_quality: {reason}")
    from benchmarks.time_to_quality import runs  # The report needs none of its dependencies.

    raise_on_termination()
    with tempfile.TemporaryDirectory() as folder:
        if options.command == "smoke":
            for name, job in JOBS.items():
                trials = [Run("smoke", name, method, TUNING_SEED, job.first_lr, 0.9) for method in methods_of(job)]
                for run in filter(is_wanted, trials):
                    print(runs.measure(run, Path(folder)), flush=True)
            return
        runs.measure_missing(options.output, is_wanted, Path(folder))
    if left := missing():
        raise SystemExit(f"These runs failed:\n\n{left}")


if __name__ == "__main__":
    main()
