"""Measure how much sooner two hosts reach a loss than one. PROTOCOL.md has the rules.

    python -m benchmarks.second_host missing    list the runs that the stored ones have determined, and that are missing
    python -m benchmarks.second_host train      tune, and do the runs without a bandwidth limit
    python -m benchmarks.second_host time       do the timed runs; needs tuning and an idle machine
    python -m benchmarks.second_host all        `train`, then `time`
    python -m benchmarks.second_host report     write the tables and draw the chart from the stored runs

Each run appends a row to the output, and stored runs are not repeated. Runs need root, iproute2 and a model from
Hugging Face.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

from benchmarks.cluster import raise_on_termination, why_not
from benchmarks.second_host import plan, report
from benchmarks.second_host.protocol import RESULTS, Run, valid_rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("command", choices=["missing", "train", "time", "all", "report"])
    parser.add_argument("--output", type=Path, default=RESULTS, help="the report goes beside it, as .md and .svg")
    options = parser.parse_args()

    def is_wanted(run: Run) -> bool:
        return options.command != ("train" if run.is_timed else "time")

    def missing() -> str:
        return "\n".join(map(str, filter(is_wanted, plan.missing(valid_rows(options.output)))))

    if options.command == "report":
        rows = valid_rows(options.output)
        if not report.ranking(rows, plan.SLOW):
            raise SystemExit("No timed results exist yet. The command `all` measures them.")
        report.draw(rows, options.output.with_suffix(".svg"))
        options.output.with_suffix(".md").write_text(report.tables(rows), "utf-8")
        print(report.tables(rows))
        return
    if options.command == "missing" or not missing():
        print(missing() or "No run is missing, or `train` must come first.")
        return
    if (reason := why_not()) is not None:
        raise SystemExit(f"second_host: {reason}")
    from benchmarks.second_host import runs  # The report needs none of its dependencies.

    raise_on_termination()
    with tempfile.TemporaryDirectory() as folder:
        runs.write_inputs(Path(folder))
        runs.measure_missing(options.output, is_wanted, Path(folder))
    if left := missing():
        raise SystemExit(f"These runs failed or were disturbed:\n\n{left}")


if __name__ == "__main__":
    main()
