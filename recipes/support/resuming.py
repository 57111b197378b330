"""Start or resume a Trainer recipe with one command, on hosts that may share no disk."""

from contextlib import nullcontext
from pathlib import Path
from typing import Any

from transformers import TrainerCallback
from transformers.trainer_utils import SaveStrategy

from decent_opt.communication.gather import gather_in_group
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.hugging_face.same_job import same_job
from decent_opt.recipes.support.preemption import saving_on_notice

# `from_pretrained` would combine these files of an earlier export with those of a new one.
_WEIGHTS = "model.safetensors* model-*.safetensors pytorch_model*.bin* adapter_model.*"
_BESIDE_WEIGHTS = """
    config.json adapter_config.json generation_config.json tokenizer.json tokenizer_config.json tokenizer.model
    spiece.model special_tokens_map.json added_tokens.json vocab.json vocab.txt merges.txt chat_template.jinja
    additional_chat_templates training_args.bin trainer_state.json merged
"""


def train_resumably(trainer: Any) -> None:
    """Call `trainer.train` as its argument `resume_from_checkpoint` asks, which may be "auto". Collective.

    Raises:
        ConfigError: On every rank, if the hosts' jobs differ, or "auto" or "true" finds another job's checkpoint.
        SystemExit: On every rank, after saving a checkpoint, if any rank has received SIGTERM.
    """
    choose_checkpoint(trainer.args)
    trainer.add_callback(_KeepProgress(trainer))
    asked = trainer.args.resume_from_checkpoint
    with same_job(trainer, asked, is_recipe=True, export=_earlier_export(trainer)) as checkpoint:
        if checkpoint is True and not hasattr(trainer, "decent"):  # The plain Trainer would take an incomplete one.
            steps = _saved_steps(trainer.args)
            checkpoint = str(Path(trainer.args.output_dir, f"checkpoint-{max(steps)}")) if steps else None
        with nullcontext() if trainer.args.save_strategy == "no" else saving_on_notice(trainer):
            trainer.train(resume_from_checkpoint=checkpoint)


def choose_checkpoint(arguments: Any) -> None:
    """Set `resume_from_checkpoint` to True, None or a folder. Collective, because a new host has no checkpoints.

    Raises:
        ConfigError: On every rank, if the job must resume and no host has anything to resume from.
    """
    asked = arguments.resume_from_checkpoint
    has_saved = any(gather_in_group(bool(_checkpoints(arguments))))
    chosen = {"auto": has_saved, "true": True, "false": None}.get(str(asked).lower(), asked) or None
    is_found = has_saved if chosen is True else chosen is None or any(Path(chosen).glob("*"))
    if not any(gather_in_group(is_found)):
        raise ConfigError(
            f"--resume_from_checkpoint must be a checkpoint, auto, false, or true if {arguments.output_dir} has a "
            f"checkpoint, got {asked}."
        )
    arguments.resume_from_checkpoint = chosen


class _KeepProgress(TrainerCallback):
    """Keep the Trainer from changing a finished run."""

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


def _earlier_export(trainer: Any) -> list[str]:
    """Return the files of the model that an earlier launch has saved in this host's output folder."""
    folder = Path(trainer.args.output_dir)
    weights = [path.name for pattern in _WEIGHTS.split() for path in folder.glob(pattern)]
    return [*weights, *(name for name in _BESIDE_WEIGHTS.split() if (folder / name).exists())] if weights else []


def _saved_steps(arguments: Any) -> list[int]:
    """Return the steps whose Trainer state is on any host. Collective."""
    found = _checkpoints(arguments)
    own = [step for step in found if (found[step] / "trainer_state.json").exists()]
    return [step for steps in gather_in_group(own) for step in steps]


def _checkpoints(arguments: Any) -> dict[int, Path]:
    """Return this host's checkpoint folders by step, including incomplete ones."""
    found = {path.name.removeprefix("checkpoint-"): path for path in Path(arguments.output_dir).glob("checkpoint-*")}
    return {int(step): path for step, path in found.items() if step.isdecimal() and path.is_dir()}
