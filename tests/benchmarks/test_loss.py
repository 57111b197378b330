"""The loss benchmarks train with each method, and evaluate the replicas' average."""

from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks import loss
from decent_opt.testing import RankPool
from tests.recipes.toys import write_text

pytestmark = pytest.mark.long  # these check benchmark scripts, not the package

CAUSAL_LM = {"layers": 1, "width": 32, "heads": 2, "context": 16, "batch": 2, "vocabulary": 300, "steps": 40}


@pytest.mark.parametrize("method", ["ddp", "pd:period=3", "averager:period=3"])
def test_causal_lm(ranks: RankPool, tmp_path: Path, method: str) -> None:
    changes = CAUSAL_LM | {"data": (write_text(tmp_path),), "cache": tmp_path, "eval_sample": 512, "eval_tokens": 512}
    one, two = ranks.run(loss.train, 2, (method, 0, changes))
    assert one == two
    assert [step for step, _ in one] == [0, 20, 40]
    assert one[-1][1] < one[0][1]
