"""A Trainer's failed save raises on all ranks. Only `recovery` skips one, and only if a later one can replace it."""

import signal

import pytest
import torch.distributed as dist
from transformers import TrainerCallback

from decent_opt import ConfigError
from decent_opt.recipes.support.preemption import saving_on_notice
from tests.integrations.hugging_face.environment import full_disk, launched
from tests.integrations.hugging_face.small_trainer import trainer_of

LOCAL = {"algorithm": "cpd", "period": 2}
RECOVERY = {"algorithm": "allreduce", "period": None, "recovery": True}


class Script(TrainerCallback):
    """Record `on_save`, and act in one step."""

    def __init__(self, trainer, action, step):
        self.trainer = trainer
        self.action = action
        self.step = step
        self.saved = []

    def on_step_end(self, args, state, control, **_):
        if state.global_step == self.step:
            control.should_training_stop |= self.action == "stop"
            control.should_save |= self.action == "ask"
            if self.action == "signal":  # The recipes' handler, whose vote takes a step.
                signal.getsignal(signal.SIGTERM)()

    def on_log(self, args, state, control, **_):
        if (state.global_step, self.action) == (self.step, "save"):
            self.trainer._save_checkpoint(self.trainer.model, None)

    def on_save(self, args, state, control, **_):
        self.saved.append(state.global_step)


def train(rank, root, options, full_at, action, arguments):
    """Return the step that raised, the steps of `on_save`, and those of this rank's checkpoints."""
    disk = root / str(rank)
    names = {f"checkpoint-{step}" for step in full_at}
    given = {"max_steps": 6, "save_strategy": "steps", "save_steps": 2, "logging_steps": 1} | arguments
    raised_at = None
    with launched(), full_disk(lambda path: rank == 1 and bool(names & set(path.parts))):
        trainer = trainer_of(disk, decent_opt=options, **given)
        trainer.add_callback(script := Script(trainer, *action or (None, None)))
        try:
            with saving_on_notice(trainer):
                trainer.train()
        except OSError as error:
            raised_at = trainer.state.global_step if "No space left on device (rank 1)" in str(error) else error
    return raised_at, script.saved, sorted(int(path.name.split("-")[1]) for path in disk.glob("checkpoint-*"))


BY_EPOCH = {"save_strategy": "epoch", "per_device_train_batch_size": 16}
BEST = {"eval_strategy": "steps", "eval_steps": 2, "load_best_model_at_end": True}
CASES = {
    "local steps": (LOCAL, [4], None, {}, (4, [2], [2])),
    "blocks": ({"algorithm": "blocks", "period": None}, [4], None, {"save_total_limit": 1}, (4, [2], [2])),
    "periodic": (RECOVERY, [4], None, {}, (None, [2, 6], [2, 6])),
    "periodic with local steps": (LOCAL | {"recovery": True}, [4], None, {}, (None, [2, 6], [2, 6])),
    "periodic and last by epoch": (RECOVERY, [4, 6], None, BY_EPOCH, (6, [2], [2])),
    "last": (RECOVERY, [4, 6], None, {"save_total_limit": 1}, (6, [2], [2])),
    "stop": (RECOVERY, [4], ("stop", 4), {}, (4, [2], [2])),
    "signal": (RECOVERY, [4], ("signal", 3), {}, (4, [2], [2])),
    "stop after a skip": (RECOVERY, [4], ("stop", 5), {}, (None, [2, 5], [2, 5])),
    "stop after a skip, still full": (LOCAL | {"recovery": True}, [4, 5], ("stop", 5), {}, (5, [2], [2])),
    "asked for": (RECOVERY, [3], ("ask", 3), {}, (3, [2], [2])),
    "called": (RECOVERY, [4], ("save", 4), {}, (4, [2], [2])),
    "best": (RECOVERY, [2], None, BEST, (2, [], [])),
}


@pytest.mark.parametrize("case", CASES)
def test_a_full_disk_on_one_rank(ranks, tmp_path, case):
    *arguments, expected = CASES[case]
    assert ranks.run(train, 2, (tmp_path, *arguments)) == [expected] * 2


def resume_named(rank, root):
    def resume(name):
        trainer = trainer_of(root, max_steps=5, decent_opt=LOCAL, logging_steps=1)
        trainer.add_callback(Start)
        trainer.train(str(root / name))

    class Start(TrainerCallback):
        def on_train_begin(self, args, state, control, **_):
            starts.append(state.global_step)

    starts = []
    with launched():
        trainer_of(root, max_steps=4, save_strategy="steps", save_steps=2, decent_opt=LOCAL).train()
        if rank == 0:
            (root / "checkpoint-2/trainer_state.json").unlink()
            (root / "checkpoint-6").mkdir()
            (root / "weights").mkdir()
        dist.barrier()
        for name in ("checkpoint-1", "checkpoint-2", "checkpoint-40", "weights"):  # deleted, damaged, mistyped, none
            with pytest.raises(ConfigError, match="must be a complete checkpoint"):
                resume(name)
        resume("checkpoint-6")  # The last save was interrupted.
    return starts


def test_only_an_interrupted_last_save_is_replaced_by_another_checkpoint(ranks, tmp_path):
    assert ranks.run(resume_named, 2, (tmp_path,)) == [[4]] * 2
