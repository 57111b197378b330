"""The benchmark of `sparse` trains on emulated hosts, counts their traffic, and resumes."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks import jsonl, sparse
from benchmarks.cluster import why_not

pytestmark = pytest.mark.long  # this checks a benchmark script, not the package


def test_sparse_and_its_control_are_measured_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if (reason := why_not()) is not None:
        pytest.skip(reason)
    monkeypatch.setitem(sparse.JOBS, "scratch", replace(sparse.SCRATCH, steps=16, eval_tokens=512, width=128, layers=1))
    output = tmp_path / "sparse.jsonl"
    cells = [{"job": "scratch", "variant": variant, "seed": 0} for variant in ("look-ahead", "sparse")]
    sparse.measure(cells + cells, output)
    control, ours = jsonl.read(output)
    assert max(control["loss"], ours["loss"]) < 7.2  # An untrained model has ln(2048) = 7.6.
    assert control["bits"] > 16
    assert 0.5 < ours["bits"] < 2.5  # The gradients alone take 0.5 bits, and the default method more than 4 here.
    assert f"| scratch | sparse | {ours['bits']:.2f} |" in sparse.loss_table([control, ours])[-1]
