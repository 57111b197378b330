"""The manual agrees with the stored losses of each share of `sparse`."""

from benchmarks import jsonl, sparse_shares
from benchmarks.speed import ROOT


def test_the_manual_shows_the_stored_results() -> None:
    page = (ROOT / "benchmarks/MEASUREMENTS.md").read_text("utf-8")
    assert sparse_shares.table(jsonl.read(sparse_shares.RESULTS)) in page
