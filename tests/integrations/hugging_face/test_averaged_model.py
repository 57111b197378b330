"""Trainer subclasses and callbacks see the averaged model during training."""

from __future__ import annotations

import copy
import pickle
from collections import defaultdict
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from transformers import TrainerCallback

from decent_opt.testing import RankPool
from tests.integrations.hugging_face.environment import flat, launched
from tests.integrations.hugging_face.small_trainer import Texts, trainer_of

NEVER = {"period": 100}  # no round: the workers' own models differ all the time


def looked(rank: int, folder: str) -> dict[str, list[Tensor]]:
    """What a trainer that does much by itself, and callbacks, see of the model: place -> parameters."""
    from decent_opt.integrations.transformers import DecentTrainer

    seen: dict[str, list[Tensor]] = defaultdict(list)

    class ByItself(DecentTrainer):
        def evaluate(self, *args: Any, **kwargs: Any) -> dict[str, float]:
            with torch.no_grad():  # no loop of the Trainer's
                batch = next(iter(self.get_eval_dataloader()))
                loss = float(self.model(**batch).loss)
            seen["own evaluate"].append(flat(self.model))
            self.control = self.callback_handler.on_evaluate(self.args, self.state, self.control, {"eval_loss": loss})
            return {"eval_loss": loss}

        def prediction_step(self, *args: Any, **kwargs: Any) -> Any:
            seen["own prediction_step"].append(flat(self.model))
            return super().prediction_step(*args, **kwargs)

        def _save_checkpoint(self, model: Any, trial: Any) -> None:
            super()._save_checkpoint(model, trial)
            seen["own _save_checkpoint"].append(flat(self.model))

    class Watching(TrainerCallback):
        def on_evaluate(self, args: Any, state: Any, control: Any, model: Any, **kwargs: Any) -> None:
            seen["on_evaluate"].append(flat(model))

        def on_save(self, args: Any, state: Any, control: Any, model: Any, **kwargs: Any) -> None:
            seen["on_save"].append(flat(model))

        def on_epoch_end(self, args: Any, state: Any, control: Any, model: Any, **kwargs: Any) -> None:
            seen["on_epoch_end"].append(flat(model))

        def on_step_end(self, args: Any, state: Any, control: Any, model: Any, **kwargs: Any) -> None:
            seen["on_step_end"].append(flat(model))
            if state.global_step == 2:
                trainer.evaluation_loop(trainer.get_test_dataloader(Texts(4)), "Mine", prediction_loss_only=True)

    with launched():
        trainer = trainer_of(
            folder, kind=ByItself, callbacks=[Watching()], max_steps=6, num_train_epochs=2, eval_strategy="steps",
            eval_steps=3, save_strategy="steps", save_steps=3, decent_opt=NEVER, eval_on_start=True,
        )  # fmt: skip
        trainer.train()
    return dict(seen)


def test_subclasses_and_callbacks_see_average(ranks: RankPool, tmp_path: Path) -> None:
    first, second = ranks.run(looked, 2, (str(tmp_path),))
    own = first.pop("on_step_end"), second.pop("on_step_end")
    assert not any(torch.equal(*pair) for pair in zip(*own, strict=True))
    assert {name: len(values) for name, values in first.items()} == {
        "own evaluate": 3, "on_evaluate": 3, "own prediction_step": 1, "own _save_checkpoint": 2, "on_save": 2,
        "on_epoch_end": 1,
    }  # fmt: skip
    for name, values in first.items():
        for value, other in zip(values, second[name], strict=True):
            assert torch.equal(value, other), name
    mean = (own[0][2] + own[1][2]) / 2
    torch.testing.assert_close(first["on_save"][0], mean, rtol=0, atol=1e-6)


def changed(rank: int, folder: str) -> dict[str, Any]:
    """Callbacks that change the model while the average is shown, and what is left of that after the evaluation."""
    kept: dict[str, Any] = {}

    class Swapping(TrainerCallback):
        """Evaluates other weights than it trains, as those who keep an average over time do."""

        def on_step_end(self, args: Any, state: Any, control: Any, model: Any, **kwargs: Any) -> None:
            if control.should_evaluate:
                kept["own"] = copy.deepcopy(model.state_dict())
                for parameter in model.parameters():
                    parameter.data.mul_(0.5)

        def on_evaluate(self, args: Any, state: Any, control: Any, model: Any, **kwargs: Any) -> None:
            model.load_state_dict(kept["own"])

        def on_step_begin(self, args: Any, state: Any, control: Any, model: Any, **kwargs: Any) -> None:
            if "own" in kept and "same" not in kept:
                kept["same"] = all(torch.equal(value, kept["own"][name]) for name, value in model.state_dict().items())

    with launched():
        trainer = trainer_of(
            folder, callbacks=[Swapping()], max_steps=3, eval_strategy="steps", eval_steps=2, decent_opt=NEVER
        )
        trainer.train()
    return {"same": kept["same"]}


def test_weights_restored_by_callback_during_averaging_persist(ranks: RankPool, tmp_path: Path) -> None:
    assert ranks.run(changed, 2, (str(tmp_path),)) == [{"same": True}] * 2


def saved_by_hand(rank: int, folder: str) -> list[str]:
    """A callback that saves the model of its worker between rounds, on the main process alone: what is logged."""
    import logging

    messages: list[str] = []

    class Saving(TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, model: Any, **kwargs: Any) -> None:
            copies = copy.deepcopy(model), pickle.loads(pickle.dumps(model))
            assert all(torch.equal(flat(a_copy), flat(model)) for a_copy in copies)
            assert all(a_copy.state_dict() for a_copy in copies)  # nobody is told of these
            if state.is_world_process_zero:
                model.save_pretrained(folder)

    handler = logging.Handler()
    handler.emit = lambda record: messages.append(record.getMessage())  # type: ignore[method-assign]
    logger = logging.getLogger("decent_opt")
    logger.addHandler(handler)
    try:
        with launched():
            options: dict[str, Any] = {"save_strategy": "steps", "save_steps": 2, "decent_opt": NEVER}
            trainer_of(folder, callbacks=[Saving()], max_steps=3, **options).train()
    finally:
        logger.removeHandler(handler)
    return [message for message in messages if "consensus_model" in message]


def test_saving_one_replica_warns_once(ranks: RankPool, tmp_path: Path) -> None:
    main, other = ranks.run(saved_by_hand, 2, (str(tmp_path),))
    assert len(main) == 1
    assert other == []
