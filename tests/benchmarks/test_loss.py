"""The loss benchmarks train with each method, and evaluate the replicas' average."""

from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks import loss, real_models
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


@pytest.mark.parametrize("method", real_models.METHODS)
def test_real_models_follow_ddp(ranks: RankPool, method: str) -> None:
    task = real_models.Task(2, 20, 3e-3, sequences=2, context=16, eval_every=10, eval_tokens=512, width=32, layers=1)
    one, two = ranks.run(real_models.train, 2, (task, method, 0))
    ddp = ranks.run(real_models.train, 2, (task, "ddp", 0))[0]["curve"]
    assert one == two
    assert [step for step, _ in one["curve"]] == [0, 10, 20]
    assert ddp[-1][1] < ddp[0][1] - 0.3
    assert one["curve"][-1][1] == pytest.approx(ddp[-1][1], rel=0.02)
