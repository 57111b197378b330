"""`benchmarks/usual_rate.py` runs, and its tables show the stored runs."""

from dataclasses import asdict

import pytest

from benchmarks import jsonl
from benchmarks.usual_rate import RESULTS, Run, baseline_of, compared, cpd, measure, missing, tables

STORED = jsonl.read(RESULTS)


def test_the_tables_show_the_stored_runs() -> None:
    assert not missing(STORED)
    assert RESULTS.with_suffix(".md").read_text("utf-8") == tables(STORED)


def test_cpd_follows_ddp_on_the_same_examples() -> None:
    run = cpd(Run("new GPT", lr=2e-5, workers=2, steps=20), 1)
    rows = [asdict(each) | measure(each) for each in (baseline_of(run), run)]
    row = compared(run, rows)
    assert float(row["Factor"]) > 1
    # The factor is 1 in the first steps, which weigh much in so short a run.
    assert float(row["Decrease / DDP's"]) == pytest.approx(1, abs=0.1)
