"""With local steps, all ranks of a Trainer follow a callback that decides on only some, and none is lost."""

from pathlib import Path

import pytest
import torch
from transformers import TrainerCallback

from decent_opt import PDSGDM, ConfigError
from decent_opt.integrations.transformers import DecentTrainer
from tests.helpers.training import flat
from tests.integrations.hugging_face.environment import launched
from tests.integrations.hugging_face.small_trainer import Texts, arguments, gpt2, trainer_of

CPD = {"algorithm": "cpd", "period": 4, "timeout": 20}
PD = {"algorithm": "pd", "period": 4, "timeout": 20}
STOP = "should_training_stop"


def follow(rank, folder, event, flags, steps, options):
    """Set flags at this rank's step. Return the last step, the steps that evaluate and save, and the model."""
    evaluated = []
    saved = []

    class Watching(TrainerCallback):
        def on_evaluate(self, args, state, control, **_):
            evaluated.append(state.global_step)

        def on_save(self, args, state, control, **_):
            saved.append(state.global_step)

    def decide(self, args, state, control, **_):
        if state.global_step == steps[rank]:
            vars(control).update(dict.fromkeys(flags, True))

    with launched():
        callbacks = [Watching, type("Deciding", (TrainerCallback,), {event: decide})]
        trainer = trainer_of(folder, callbacks=callbacks, **{"max_steps": 9, "logging_steps": 6} | options)
        trainer.train()
    return (trainer.state.global_step, evaluated, saved), flat(trainer.model)


WITHOUT_GATHERS = {"decent_opt": PD, "average_tokens_across_devices": False}
HIGH_RATE = {"decent_opt": CPD | {"period": None}, "learning_rate": 0.01}
# The event, its flags, each rank's step and the arguments; then the last step, and the steps that evaluate and save.
CASES = {
    "time limit": ("on_step_end", ["should_save", STOP], (3, 2), {"decent_opt": CPD}, (3, [], [3])),
    "all at once": ("on_step_end", ["should_save", STOP], (2, 2), {"decent_opt": CPD}, (2, [], [2])),
    "evaluation": ("on_step_end", ["should_evaluate"], (2, None), {"decent_opt": CPD}, (9, [3], [])),
    "in a step that logs": ("on_step_end", ["should_save"], (None, 6), {"decent_opt": PD}, (9, [], [6])),
    "in the last step": ("on_step_end", ["should_save"], (None, 9), {"decent_opt": PD}, (9, [], [9])),
    "by a logged norm": ("on_log", [STOP], (6, None), {"decent_opt": PD}, (6, [], [])),
    "at the next round": ("on_step_end", [STOP], (None, 1), WITHOUT_GATHERS, (4, [], [])),
    "at a high rate": ("on_step_end", [STOP], (None, 1), WITHOUT_GATHERS | HIGH_RATE, (2, [], [])),
    "at the next log": ("on_step_end", ["should_save"], (5, None), WITHOUT_GATHERS, (9, [], [6])),
    "after an epoch": ("on_epoch_end", [STOP], (None, 4), {"per_device_train_batch_size": 8}, (4, [], [])),
}


@pytest.mark.parametrize("name", CASES)
def test_all_ranks_follow_the_callback_of_one(ranks, tmp_path, name):
    *case, expected = CASES[name]
    (first, model), (second, other) = ranks.run(follow, 2, (str(tmp_path), *case), timeout=60)
    assert first == second == expected
    assert torch.equal(model, other)
    assert all(Path(tmp_path, f"checkpoint-{step}", "model.safetensors").exists() for step in expected[2])


def continue_after_losses(rank, folder, source):
    options = {"on_peer_loss": "continue"}
    with launched():
        if source == "optimizer":
            given = {"optimizer_cls_and_kwargs": (PDSGDM, {"lr": 0.1, **options})}
        else:
            given = {"decent_opt": {"algorithm": source, **options}}
        trainer = DecentTrainer(gpt2(), arguments(folder), train_dataset=Texts(64), **given)
        with pytest.raises(ConfigError, match='on_peer_loss must be "raise" with the Trainer'):
            trainer.train()
    return trainer.state.global_step


@pytest.mark.parametrize("source", ["cpd", "pd", "onebit", "optimizer"])
def test_continuing_without_a_peer_is_refused_before_the_first_step(ranks, tmp_path, source):
    assert ranks.run(continue_after_losses, 2, (str(tmp_path), source)) == [0, 0]
