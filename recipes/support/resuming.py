"""Start or resume a Trainer recipe with one command, on hosts that may share no disk."""

import logging
import time
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any

from accelerate.utils import gather_object
from transformers import TrainerCallback
from transformers.trainer_utils import SaveStrategy

from decent_opt.errors import ConfigError
from decent_opt.recipes.support.preemption import saving_on_notice
from decent_opt.recipes.support.workers import one_first

logger = logging.getLogger(__name__)


def train_resumably(trainer: Any) -> None:
    """Call `trainer.train` as its argument `resume_from_checkpoint` asks, which may be "auto". Collective.

    Raises:
        SystemExit: On every rank, after saving a checkpoint, if any rank has received SIGTERM.
    """
    choose_checkpoint(trainer.args)
    checkpoint = trainer.args.resume_from_checkpoint
    if checkpoint is True and not hasattr(trainer, "decent"):  # The plain Trainer would take an incomplete one.
        found = _checkpoints(trainer.args)
        steps = gather_object([step for step in found if (found[step] / "trainer_state.json").exists()])
        checkpoint = str(Path(trainer.args.output_dir, f"checkpoint-{max(steps)}")) if steps else None
    trainer.add_callback(_KeepProgress(trainer))
    with nullcontext() if trainer.args.save_strategy == "no" else saving_on_notice(trainer):
        trainer.train(resume_from_checkpoint=checkpoint)


def choose_checkpoint(arguments: Any) -> None:
    """Set `resume_from_checkpoint` to True, None or a folder. Collective, because a new host has no checkpoints.

    Raises:
        ConfigError: On every rank, if the job must resume and no host has anything to resume from.
    """
    asked = arguments.resume_from_checkpoint
    has_saved = bool(gather_object(list(_checkpoints(arguments))))
    chosen = {"auto": has_saved, "true": True, "false": None}.get(str(asked).lower(), asked) or None
    is_found = has_saved if chosen is True else chosen is None or any(Path(chosen).glob("*"))
    if not any(gather_object([is_found])):
        raise ConfigError(
            f"--resume_from_checkpoint must be a checkpoint, auto, false, or true if {arguments.output_dir} has a "
            f"checkpoint, got {asked}."
        )
    arguments.resume_from_checkpoint = chosen


class _KeepProgress(TrainerCallback):
    """Keep the Trainer from changing a finished run, and from replacing checkpoints that are ahead of this one."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    def on_train_begin(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        if state.global_step:
            self._trainer.accelerator.print(
                f"Resuming after step {state.global_step} of {state.max_steps}. To start over, pass another "
                "--output_dir or --resume_from_checkpoint false."
            )
        if state.global_step >= state.max_steps:
            # The Trainer checks whether to stop only after a step, so that step must get no batches.
            self._trainer.get_batch_samples = lambda *_: ([], None)
            control.should_training_stop = True
            args.save_strategy = SaveStrategy.NO
        if args.resume_from_checkpoint is not True and args.save_strategy != "no":
            _set_aside(args, state.global_step)


def _set_aside(arguments: Any, start: int) -> None:
    """Move the checkpoints after step `start` to a subfolder that has the same name on all hosts. Collective."""
    ahead = [path for step, path in _checkpoints(arguments).items() if step > start]
    # push_to_hub skips names that start with an underscore.
    if names := gather_object([time.strftime("_before_%Y-%m-%d_%H-%M-%S")] if ahead else []):
        folder = Path(arguments.output_dir, names[0])
        with one_first():
            for path in ahead:
                folder.mkdir(exist_ok=True)
                with suppress(FileNotFoundError):  # Another rank shares this disk.
                    path.rename(folder / path.name)
        if arguments.local_process_index == 0:
            logger.warning(
                "Training starts from step %d, so later checkpoints were moved to %s. To continue from them instead, "
                "move them back on each host and pass --resume_from_checkpoint auto.",
                start,
                folder,
            )


def _checkpoints(arguments: Any) -> dict[int, Path]:
    """Return this host's checkpoint folders by step, including incomplete ones."""
    found = {path.name.removeprefix("checkpoint-"): path for path in Path(arguments.output_dir).glob("checkpoint-*")}
    return {int(step): path for step, path in found.items() if step.isdecimal() and path.is_dir()}
