"""The manual agrees with the stored losses of each share of `sparse`."""

import pytest

from benchmarks import jsonl, sparse_replicas, sparse_shares
from benchmarks.speed import ROOT


@pytest.mark.parametrize("script", [sparse_shares, sparse_replicas], ids=["sharded", "replicas"])
def test_the_manual_shows_the_stored_results(script) -> None:
    page = (ROOT / "benchmarks/MEASUREMENTS.md").read_text("utf-8")
    assert script.table(jsonl.read(script.RESULTS)) in page
    assert sparse_replicas.rank_one_table(sparse_replicas.RESULTS) in page
