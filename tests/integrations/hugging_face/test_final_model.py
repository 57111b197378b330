"""After `train()` all workers have the same model, whatever was loaded last, and by whom."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor
from transformers import TrainerCallback

from decent_opt.testing import RankPool
from tests.helpers.training import flat
from tests.integrations.hugging_face.environment import launched
from tests.integrations.hugging_face.small_trainer import trainer_of


def fill(model: Any, value: float) -> None:
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.fill_(value)


CHANGES: dict[str, tuple[Callable[[int, Any], None], float | None]] = {
    "nobody": (lambda rank, model: None, None),
    "the main process loads a file": (lambda rank, model: fill(model, 0.3) if rank == 0 else None, 0.3),
    "a file that one machine has": (lambda rank, model: fill(model, 0.7) if rank == 1 else None, 0.7),
    "all load the same": (lambda rank, model: fill(model, 0.1), 0.1),
    "each has an average over time of its own": (lambda rank, model: fill(model, float(rank)), 0.5),
    "moved and narrowed": (lambda rank, model: model.half(), None),
}


def ended(rank: int, folder: str) -> dict[str, Tensor]:
    """What each worker has after `train()`, by what a callback did at its end."""
    found = {}
    for name, (change, _) in CHANGES.items():

        class Last(TrainerCallback):
            def on_train_end(self, args: Any, state: Any, control: Any, model: Any, **kwargs: Any) -> None:
                change(rank, model)  # noqa: B023

        with launched():
            trainer = trainer_of(folder, callbacks=[Last()], max_steps=2, decent_opt={"period": 5})
            trainer.train()
            found[name] = flat(trainer.model)
    return found


def test_weights_loaded_by_final_callback_reach_all_ranks(ranks: RankPool, tmp_path: Path) -> None:
    first, second = ranks.run(ended, 2, (str(tmp_path),))
    for name, (_, expected) in CHANGES.items():
        assert torch.equal(first[name], second[name]), name
        if expected is not None:
            assert torch.equal(first[name], torch.full_like(first[name], expected)), name


def with_other_files(rank: int, folder: str, method: str, found: str) -> tuple[Tensor, float, float]:
    """The best checkpoint lies on the first machine only. The second one finds nothing, or other weights."""
    with launched():
        trainer = trainer_of(
            folder, max_steps=6, learning_rate=0.5 if found == "nothing" else 1e-3, eval_strategy="steps", eval_steps=2,
            save_strategy="steps", save_steps=2, load_best_model_at_end=True, per_device_eval_batch_size=3,
            decent_opt={"algorithm": method, "period": 4},
        )  # fmt: skip
        if rank == 1 and found != "nothing":
            Path(folder, "elsewhere").mkdir()
            torch.save(trainer.model.state_dict(), f"{folder}/elsewhere/pytorch_model.bin")
        load = trainer._load_best_model

        def load_what_is_here() -> None:
            there = trainer.state.best_model_checkpoint
            trainer.state.best_model_checkpoint = there if rank == 0 else f"{folder}/elsewhere"
            load()
            trainer.state.best_model_checkpoint = there

        trainer._load_best_model = load_what_is_here
        trainer.train()
        return flat(trainer.model), trainer.evaluate()["eval_loss"], trainer.state.best_metric


@pytest.mark.parametrize(("method", "found"), [("pd", "nothing"), ("cpd", "old weights")])
def test_the_best_model_of_one_machine_reaches_the_others(
    ranks: RankPool, tmp_path: Path, method: str, found: str
) -> None:
    (first, loss, best), (second, *_) = ranks.run(with_other_files, 2, (str(tmp_path), method, found))
    assert torch.equal(first, second)
    assert loss == pytest.approx(best, abs=1e-5)
