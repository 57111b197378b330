"""The planner charges the round trips that the stored runs have paid."""

import pytest

from benchmarks import jsonl
from benchmarks.latency import ENGINES, LAYERS, measured, planned, stored


@pytest.mark.parametrize("engine", ENGINES)
def test_the_planner_matches_the_measured_round_trips(engine):
    # Only FSDP2's plan depends on the layers, and the shorter steps are timed more precisely.
    row = jsonl.find(stored(), {"engine": engine, "layers": max(LAYERS) if engine == "fsdp2" else min(LAYERS)})
    assert planned(row) == pytest.approx(measured(row), rel=0.3)  # It omits the engines' own collectives.
