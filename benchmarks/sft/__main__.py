"""Fine-tune SmolLM2-135M with one TRL script on two emulated hosts, with and without `decent-opt run`.

    python -m benchmarks.sft                                 print the stored results
    python -m benchmarks.sft lora --output runs/sft.jsonl    measure one study on this machine

Each job appends a row to the output, and jobs that are there are not measured again. Measuring needs root, iproute2,
the model from Hugging Face, and a machine that does nothing else. README.md explains the tables.
"""

from __future__ import annotations

import argparse
from dataclasses import asdict
from pathlib import Path

from benchmarks import jsonl
from benchmarks.cluster import raise_on_termination, why_not
from benchmarks.sft.job import measure
from benchmarks.sft.studies import RESULTS, STUDIES
from benchmarks.sft.tables import table


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("studies", nargs="*", default=list(STUDIES), help=", ".join(STUDIES))
    parser.add_argument("--output", type=Path, default=RESULTS, help="a new file measures all jobs again")
    options = parser.parse_args()
    for name in options.studies:
        if name not in STUDIES:
            parser.error(f"a study must be one of {', '.join(STUDIES)}, got {name!r}")
    raise_on_termination()

    for name in options.studies:
        for job in STUDIES[name]:
            if jsonl.has(options.output, asdict(job)):
                continue
            if (reason := why_not()) is not None:
                raise SystemExit(f"sft: {reason}")
            jsonl.append(options.output, asdict(job) | measure(job))
    rows = jsonl.read(options.output)
    for name in options.studies:
        print(f"\n{name}:\n\n{table(name, rows)}")


if __name__ == "__main__":
    main()
