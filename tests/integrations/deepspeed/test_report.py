"""What a DeepSpeed run with local steps says about itself, although its rounds see only float32 master weights."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from torch import nn

from decent_opt.monitoring.process import process
from decent_opt.testing import RankPool
from tests.integrations.deepspeed import small_deepspeed as small
from tests.integrations.deepspeed.small_deepspeed import Cell

pytest.importorskip("deepspeed", reason="deepspeed is not installed")
NUMEL = 6 * 8 + 8 * 2


def train(rank: int, cell: Cell, more: dict[str, Any]) -> list[tuple[str, int]]:
    model = nn.Sequential(nn.Linear(6, 8, bias=False), nn.Linear(8, 2, bias=False))
    block = {"algorithm": "pd", "period": 1, "warmup_steps": 1} | ({"shard_group_size": 1} if cell.stage else {})
    engine = small.engine_of(cell, small.settings(cell, block, **more), model)
    list(small.train(engine, cell, rank, range(2)))
    engine.decent.close()
    return [(record.kind, record.allreduce_bytes) for record in engine.decent.monitor.records]


@pytest.mark.parametrize(
    ("cell", "more", "itemsize"),
    [
        (Cell(0, "bf16"), {}, 2),
        (Cell(2, "bf16"), {}, 2),
        (Cell(3, "bf16"), {}, 2),
        (Cell(2, "bf16"), {"communication_data_type": "fp32"}, 4),
        (Cell(0, "fp32"), {"communication_data_type": "bf16"}, 2),
    ],
    ids=str,
)
def test_baseline_has_the_gradients_dtype(
    deepspeed_ranks: RankPool, cell: Cell, more: dict[str, Any], itemsize: int
) -> None:
    baselines = [("gradient", itemsize * NUMEL), ("gossip", itemsize * NUMEL)]
    assert deepspeed_ranks.run(train, 2, (cell, more)) == [baselines] * 2


def count_saves(rank: int, algorithm: str, folder: Path) -> int:
    cell = Cell(0, "fp32")
    engine = small.engine_of(cell, small.settings(cell, {"algorithm": algorithm}), nn.Linear(6, 2))
    before = process.saves
    engine.save_checkpoint(str(folder))
    engine.decent.close()
    return process.saves - before


@pytest.mark.parametrize("algorithm", ["pd", "allreduce"])
def test_a_checkpoint_counts_once(deepspeed_ranks: RankPool, algorithm: str, tmp_path: Path) -> None:
    assert deepspeed_ranks.run(count_saves, 2, (algorithm, tmp_path)) == [1, 1]
