"""The short version of benchmarks/soak.py."""

from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks.soak import soak
from decent_opt.testing import RankPool


@pytest.mark.long
def test_run_with_faults_does_not_leak(ranks: RankPool, tmp_path: Path) -> None:
    for early, late, faults, finite in ranks.run(soak, 4, (400, str(tmp_path)), timeout=100):
        assert faults > 20 and finite
        assert late.resident < 1.05 * early.resident
        # Fewer is no leak: what earlier tests of this process left behind may be collected meanwhile.
        for counted in ("files", "threads", "python_threads", "groups"):
            assert getattr(late, counted) <= getattr(early, counted), counted
