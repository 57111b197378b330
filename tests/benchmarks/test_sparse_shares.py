"""The manual and the planner agree with the stored losses of each share of `sparse`."""

from benchmarks import jsonl, sparse_shares
from benchmarks.speed import ROOT
from benchmarks.studies import shares
from decent_opt.theory.evidence import studies


def test_the_manual_shows_the_stored_results() -> None:
    assert sparse_shares.table(jsonl.read(sparse_shares.RESULTS)) in (ROOT / "docs/benchmarks.md").read_text("utf-8")


def test_the_planner_has_the_extra_steps_of_each_share() -> None:
    known = [study for study in studies() if study.source == sparse_shares.RESULTS.name]
    assert known == list(shares()) and [study.period for study in known] == [2, 4, 8, 16]
