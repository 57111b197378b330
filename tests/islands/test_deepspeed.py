"""An island of two ranks with DeepSpeed joins a run whose first island is a thread of this process."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from decent_opt import ConfigError
from decent_opt.integrations.deepspeed import initialize
from decent_opt.islands import hand_over, shard
from decent_opt.testing import RankPool
from tests.islands.training import (
    DECAY,
    PD,
    TIMEOUT,
    check_two_ranks_join,
    flat,
    network,
)

pytest.importorskip("deepspeed", reason="deepspeed is not installed")
pytestmark = pytest.mark.timeout(200)

SETTINGS = {
    "train_micro_batch_size_per_gpu": 8,
    "gradient_accumulation_steps": 2,
    "steps_per_print": 10**9,
    "decent_opt": {**PD, "timeout": TIMEOUT},
}


def train(rank: int, address: str, last: str) -> dict[str, Any]:
    model = network(5)
    base = torch.optim.AdamW(model.parameters(), lr=1e-2)
    engine, optimizer, _, _ = initialize(model=model, optimizer=base, config=SETTINGS, meet=address)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 20, DECAY)
    hand_over(engine.decent, scheduler=scheduler)
    result: dict[str, Any] = {"began": optimizer.decent_step, "shard": shard(optimizer)}
    random = torch.Generator().manual_seed(rank)
    while not Path(last).exists() or optimizer.decent_step < int(Path(last).read_text()):
        for _ in range(2):
            x = torch.randn(8, 8, generator=random)
            engine.backward((engine(x) - x.sum(1, keepdim=True)).square().mean())
            engine.step()
        scheduler.step()
    before = flat(model.parameters())
    with engine.averaged():
        average = flat(model.parameters())
    assert flat(model.parameters()) == before != average
    engine.consensus_()
    engine.decent.close()
    result |= {"steps": optimizer.decent_step, "epoch": scheduler.last_epoch, "average": average}
    return result | {"after": flat(model.parameters()), "moments": flat(base.state[p]["exp_avg"] for p in base.state)}


def test_deepspeed_ranks_form_one_island(deepspeed_ranks: RankPool, tmp_path: Path) -> None:
    check_two_ranks_join(deepspeed_ranks, train, PD, tmp_path / "last")


REFUSED: list[tuple[dict[str, Any], dict[str, Any], str]] = [
    ({"zero_optimization": {"stage": 1}}, {}, "zero_optimization.stage must be 0 with meet, got 1"),
    ({"bf16": {"enabled": True}}, {}, "bf16 must be disabled with meet. Use torch_autocast"),
    ({"optimizer": {"type": "AdamW"}}, {"optimizer": None}, "optimizer must be a torch optimizer passed as"),
    ({}, {"training_data": [1]}, "training_data must be None with meet"),
    ({"decent_opt_blocks": {"tau": 0.5}}, {}, "decent_opt_blocks must be unset with meet"),
    ({"decent_opt": {**PD, "topology": [[1.0]]}}, {}, "topology must be a name with meet"),
]


def refused(rank: int) -> list[str]:
    said = []
    for settings, arguments, _ in REFUSED:
        model = nn.Linear(8, 1)
        given = {"model": model, "optimizer": torch.optim.AdamW(model.parameters()), **arguments}
        with pytest.raises(ConfigError) as error:
            initialize(**given, config={**SETTINGS, **settings}, meet="127.0.0.1:1")
        said.append(str(error.value))
    return said


def test_errors_reach_all_ranks(deepspeed_ranks: RankPool) -> None:
    for said in deepspeed_ranks.run(refused, 2):
        for sentence, (_, _, expected) in zip(said, REFUSED, strict=True):
            assert expected in sentence
