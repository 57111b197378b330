"""Trainer subclasses and callbacks see the averaged model during training."""

from __future__ import annotations

import copy
import pickle
from collections import defaultdict
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor
from transformers import TrainerCallback

from decent_opt import ConfigError, checkpoint
from decent_opt.checkpoint import mixture
from decent_opt.integrations.accelerate import decentralized
from decent_opt.testing import RankPool
from tests.helpers.combinations import quick
from tests.helpers.training import flat
from tests.integrations.hugging_face import sharded_trainer as small
from tests.integrations.hugging_face.environment import launched
from tests.integrations.hugging_face.small_trainer import NEW, Texts, trainer_of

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
                kept["own"] = copy.deepcopy(model).state_dict()
                for parameter in model.parameters():
                    parameter.data.mul_(0.5)

        def on_evaluate(self, args: Any, state: Any, control: Any, model: Any, **kwargs: Any) -> None:
            model.load_state_dict(kept["own"])

        def on_step_begin(self, args: Any, state: Any, control: Any, model: Any, **kwargs: Any) -> None:
            if "own" in kept and "same" not in kept:
                kept["same"] = all(torch.equal(value, kept["own"][name]) for name, value in model.named_parameters())

    with launched():
        trainer = trainer_of(
            folder, callbacks=[Swapping()], max_steps=3, eval_strategy="steps", eval_steps=2, decent_opt=NEVER
        )
        trainer.train()
    return {"same": kept["same"]}


def test_weights_restored_by_callback_during_averaging_persist(ranks: RankPool, tmp_path: Path) -> None:
    assert ranks.run(changed, 2, (str(tmp_path),)) == [{"same": True}] * 2


def saved_by_hand(rank: int, folder: str, event: str) -> tuple[str, int]:
    """Return the error of a callback that saves one replica, and the number of warnings if the script then does."""

    def save(self: Any, args: Any, state: Any, control: Any, model: Any, **kwargs: Any) -> None:
        copies = copy.deepcopy(model), pickle.loads(pickle.dumps(model))
        assert all(torch.equal(flat(a_copy), flat(model)) for a_copy in copies)
        assert all(a_copy.state_dict() for a_copy in copies)  # nobody is told of these
        model.save_pretrained(folder)

    with launched(), mock.patch.object(mixture.logger, "warning") as warning:
        callback = type("Saving", (TrainerCallback,), {event: save})
        trainer = trainer_of(folder, callbacks=[callback], max_steps=3, logging_steps=2, decent_opt=NEVER)
        with pytest.raises(ConfigError) as error:
            trainer.train()
        assert not warning.called
        trainer.model.state_dict()
    return str(error.value), warning.call_count


@pytest.mark.parametrize("event", ["on_step_end", "on_step_begin", "on_log", "on_optimizer_step"])
def test_a_callback_that_saves_one_replica_gets_an_error(ranks: RankPool, tmp_path: Path, event: str) -> None:
    for message, num_warnings in ranks.run(saved_by_hand, 2, (str(tmp_path), event)):
        assert message.startswith('algorithm must be "sparse" or "allreduce"')
        assert "trainer.consensus_model()" in message
        assert num_warnings == 1


def read_where_allowed(rank: int, root: Path, kind: str, options: dict[str, Any]) -> list[str]:
    """Return the events in which a callback has taken the state dict, in a run and in its resumed half."""
    events: list[str] = []

    class Reading(TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, model: Any, **kwargs: Any) -> None:
            if state.global_step == 1:  # in the warm-up
                model.state_dict()
            if state.global_step == 3:
                with pytest.raises(ConfigError, match="sparse"):
                    model.state_dict()
                with trainer.consensus_model():
                    model.state_dict()
                with trainer.decent.mixing.averaged():
                    model.state_dict()
                if kind == "ddp":
                    own = decentralized(trainer.optimizer)
                    checkpoint.save(root / f"own-{len(events)}", model=model, optimizer=own)

    def reader(event: str) -> Any:
        def read(*_: Any, model: Any, **__: Any) -> None:
            model.state_dict()
            events.append(event)

        return read

    for event in ALLOWED:
        setattr(Reading, event, reader(event))
    arguments = {"load_best_model_at_end": True, "eval_on_start": True} | ({"use_cpu": True} if kind == "ddp" else {})
    setup = small.Setup(kind, options, shared_folder=True, arguments=arguments)
    for resume in (None, str(setup.folder(root) / "checkpoint-2")):
        with launched() if kind == "ddp" else small.as_on_gpus(kind):
            trainer = small.trainer_of(root, setup)
            trainer.add_callback(Reading)
            trainer.train(resume_from_checkpoint=resume)
            trainer.model.state_dict()
    return events


ALLOWED = {"on_train_begin", "on_prediction_step", "on_evaluate", "on_save", "on_epoch_end", "on_train_end"}
JOBS = [(kind, exact) for kind in ("ddp", "fsdp", "zero2", "zero3") for exact in (True, False)]


@pytest.mark.timeout(200)
@pytest.mark.parametrize(("kind", "exact"), quick([("ddp", True), ("fsdp", False), ("zero2", True)], JOBS))
def test_callbacks_may_take_the_state_dict_of_equal_replicas(
    deepspeed_ranks: RankPool, tmp_path: Path, kind: str, exact: bool
) -> None:
    if kind != "ddp" and not NEW:
        pytest.skip("ZeRO and FSDP2 need transformers 5")
    small.save_base(tmp_path)
    options = {"algorithm": "pd", "period": 100, "warmup_steps": 1, "exact_checkpoints": exact}
    for events in deepspeed_ranks.run(read_where_allowed, 4, (tmp_path, kind, options)):
        assert set(events) == ALLOWED
