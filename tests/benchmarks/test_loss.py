"""Both recipes train with a method of the benchmark, and their curves are of the workers' average."""

from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks.loss import train
from decent_opt.testing import RankPool
from tests.combinations import quick
from tests.recipes.toys import pairs, write_csv, write_text

pytestmark = pytest.mark.long  # these check a benchmark script, not the package

CAUSAL_LM = {"layers": 1, "width": 32, "heads": 2, "context": 16, "batch": 2, "vocabulary": 300, "steps": 40}
SEQ2SEQ = {"layers": 1, "width": 32, "length": 12, "steps": 40}


@pytest.mark.parametrize("method", ["ddp", "ours:period=3", "averager:period=3,lr=0.2"])
def test_causal_lm(ranks: RankPool, tmp_path: Path, method: str) -> None:
    changes = CAUSAL_LM | {"data": (write_text(tmp_path),), "cache": tmp_path, "eval_sample": 512, "eval_tokens": 512}
    check(*ranks.run(train, 2, ("causal_lm", method, 0, changes)), steps=[0, 20, 40])


@pytest.mark.parametrize("method", quick(["ours:period=3"], ["ddp", "ours:period=3", "averager:period=3,lr=0.005"]))
def test_seq2seq(ranks: RankPool, tmp_path: Path, method: str) -> None:
    columns = ("source", "target")
    files = {"data": write_csv(tmp_path / "train.csv", columns, pairs(64, 1))}
    files["test"] = write_csv(tmp_path / "test.csv", columns, pairs(32, 2))
    changes = SEQ2SEQ | files | {"output_dir": tmp_path / "t5"}
    check(*ranks.run(train, 2, ("seq2seq", method, 0, changes)), steps=[20, 40])


def check(one: list[tuple[int, float]], two: list[tuple[int, float]], steps: list[int]) -> None:
    assert one == two  # each evaluates its share of the data: the sum is the same only if the models are
    assert [step for step, _ in one] == steps
    assert one[-1][1] < one[0][1]
