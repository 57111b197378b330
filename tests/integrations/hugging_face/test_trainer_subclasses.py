"""The mixin does not shadow a trainer's attributes, and tolerates repeated calls of `create_optimizer`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import Trainer

from decent_opt.testing import RankPool
from tests.integrations.hugging_face.environment import launched
from tests.integrations.hugging_face.small_trainer import trainer_of


def named(rank: int, folder: str) -> dict[str, bool]:
    from decent_opt.integrations.transformers import DecentTrainerMixin

    class Busy(Trainer):
        """Has names that one might also give to what the mixin keeps."""

        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__(*args, **kwargs)
            self.metrics = self._metrics = self._shown = self._part = self._inner = self.config = self.rounds = []
            self.begun = 0

        def begin(self) -> None:
            self.begun += 1

        def compute_loss(self, *args: Any, **kwargs: Any) -> Any:
            self.begin()
            self._metrics.append("a number")
            return super().compute_loss(*args, **kwargs)

    class Mine(DecentTrainerMixin, Busy):
        pass

    with launched():
        trainer = trainer_of(folder, kind=Mine, max_steps=4, eval_strategy="steps", eval_steps=2, save_steps=2)
        trainer.train()
        ours = {name for name, value in vars(trainer).items() if type(value).__module__.startswith("decent_opt")}
        return {
            "theirs": trainer.begun == len(trainer._metrics) >= 4,
            "ours": ours == {"decent", "args"},
        }


def test_mixin_does_not_shadow_trainer_attributes(ranks: RankPool, tmp_path: Path) -> None:
    for found in ranks.run(named, 2, (str(tmp_path),)):
        assert all(found.values()), found


def created(rank: int, folder: str, before: int) -> tuple[bool, int]:
    with launched():
        trainer = trainer_of(folder, max_steps=4, decent_opt={"period": 2})
        made: list[torch.optim.Optimizer] = [trainer.create_optimizer() for _ in range(before)]
        trainer.train()
        inner = trainer.optimizer.optimizer
        again = trainer.create_optimizer()
        return all(item is inner for item in made) and again.optimizer is inner, inner.decent_round


@pytest.mark.parametrize("before", [0, 2])
def test_create_optimizer_is_idempotent(ranks: RankPool, tmp_path: Path, before: int) -> None:
    assert ranks.run(created, 2, (str(tmp_path), before)) == [(True, 2)] * 2
