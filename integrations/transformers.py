"""Hugging Face Trainer: the same script with `DecentTrainer` in the place of `Trainer`.

    from decent_opt.integrations.transformers import DecentTrainer, DecentTrainingArguments

Own subclasses put the mixin first: `class Mine(DecentTrainerMixin, Seq2SeqTrainer)`. Training is local between rounds;
evaluation and saved models are of the workers' average, after which each worker goes on from its own parameters.
"""

from __future__ import annotations

import logging
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from transformers import Trainer, TrainingArguments
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from decent_opt.config import DecentConfig, Source
from decent_opt.integrations._internal.hugging_face.checks import check_trainer
from decent_opt.integrations._internal.hugging_face.resume_check import agree_on_resume
from decent_opt.integrations._internal.hugging_face.trainer_state import TrainerSide

__all__ = ["DecentArguments", "DecentTrainer", "DecentTrainerMixin", "DecentTrainingArguments"]

logger = logging.getLogger(__name__)
_EARLIER = {"decent_opt": "config"}  # what was found at the trainer itself


@dataclass
class DecentArguments:
    """The flag `--decent_opt`, for HfArgumentParser: `class Arguments(DecentArguments, Seq2SeqTrainingArguments)`."""

    decent_opt: str | None = field(
        default=None,
        metadata={
            "help": "How the workers mix: a JSON or YAML file, or JSON text. Default: what the environment variable "
            "DECENT_OPT_CONFIG names."
        },
    )


@dataclass
class DecentTrainingArguments(DecentArguments, TrainingArguments):
    """`TrainingArguments` with the flag `--decent_opt`."""


if TYPE_CHECKING:
    from transformers import Trainer as _Base
else:
    _Base = object


class DecentTrainerMixin(_Base):
    """Gossip for a `Trainer` or a subclass of it; comes before it in the list of bases.

    Args:
        decent_opt: see `Decentralized`'s `config`; default: `args.decent_opt`, else the environment. Nothing may be
            given where the optimizer is one of decent_opt's own.
        args, kwargs: the Trainer's.

    Raises:
        ConfigError: a combination that cannot work; the message says what to use. docs/trainer.md lists them.
    """

    def __init__(self, *args: Any, decent_opt: Source = None, **kwargs: Any) -> None:
        # All that is ours has this one name: the trainers below have attributes and methods of their own.
        self.decent = TrainerSide(self)
        super().__init__(*args, **kwargs)
        self.decent.config = decent_opt if decent_opt is not None else getattr(self.args, "decent_opt", None)
        DecentConfig.load(self.decent.config)
        check_trainer(self)
        if self.args.average_tokens_across_devices and self.args.world_size > 1:
            # It gathers the number of tokens at every micro-batch, and weighs gradients that are to be summed.
            logger.info("average_tokens_across_devices is set to False: each worker's loss is the mean of its tokens")
            self.args.average_tokens_across_devices = False
        if (
            self.args.device.type == "cpu"
        ):  # transformers 4 reads checkpoints to "cpu:0", which torch 2.11 does not know
            self.args.__dict__["_setup_devices"] = torch.device("cpu")
        self.decent.watch()

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            """Names that a trainer below may have for itself: ours are asked last."""
            if name in _EARLIER and "decent" in self.__dict__:
                return getattr(self.decent, _EARLIER[name])
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")

    def consensus_model(self) -> AbstractContextManager[None]:
        """While it trains, the model is the workers' average inside the block, and each one's own after it.

        Collective.
        """
        return self.decent.average()

    # Two earlier names of what is in `decent`; they give way to those of a trainer below.
    def begin(self, *args: Any, **kwargs: Any) -> Any:
        """`decent.begin()`: called when all is made and loaded, before the first step."""
        return getattr(super(), "begin", self.decent.begin)(*args, **kwargs)

    def agree(self, *args: Any, **kwargs: Any) -> Any:
        """`decent.agree()`: all workers take their average, once, at the end; collective."""
        return getattr(super(), "agree", self.decent.agree)(*args, **kwargs)

    # -- what the Trainer does, and what is ours in it -----------------------------------------------------------

    def train(self, *args: Any, **kwargs: Any) -> Any:
        """Train; all workers return with the same model."""
        asked = args[0] if args else kwargs.pop("resume_from_checkpoint", None)
        result = super().train(agree_on_resume(self, asked), *args[1:], **kwargs)
        self.decent.end()
        return result

    def create_optimizer(self, *args: Any, **kwargs: Any) -> torch.optim.Optimizer:
        """The Trainer's optimizer, wrapped."""
        self.accelerator.wait_for_everyone()  # for as long as ddp_timeout allows: one may have loaded its data for long
        return self.decent.wrap(super().create_optimizer(*args, **kwargs))

    def create_scheduler(self, *args: Any, **kwargs: Any) -> torch.optim.lr_scheduler.LRScheduler:
        """The Trainer's; it is made when the model is wrapped, and nothing has been loaded yet."""
        self.decent.attach()
        return super().create_scheduler(*args, **kwargs)

    def log(self, logs: dict[str, float], *args: Any, **kwargs: Any) -> None:
        """Log; the training loss comes with the numbers of `RoundMetrics`."""
        if self.decent.apart and "loss" in logs:
            logs.update(self.decent.metrics.values())
        super().log(logs, *args, **kwargs)

    def evaluate(self, *args: Any, **kwargs: Any) -> dict[str, float]:
        """Evaluate, while it trains the workers' average."""
        with self.consensus_model():
            return super().evaluate(*args, **kwargs)

    def predict(self, *args: Any, **kwargs: Any) -> Any:
        """Predict, while it trains by the workers' average."""
        with self.consensus_model():
            return super().predict(*args, **kwargs)

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        """Save, while it trains the workers' average (then on all ranks), after training the model as it is."""
        with self.consensus_model(), self.decent.saving.step(), self.decent.weights_on_each_node():
            super().save_model(*args, **kwargs)

    def _maybe_log_save_evaluate(self, *args: Any, **kwargs: Any) -> None:
        # One average for all that happens after a step: evaluation, saving, and callbacks that hear of them.
        looks = self.control.should_evaluate or self.control.should_save
        if self.control.should_save:
            self.decent.meet()
        with self.consensus_model() if looks else nullcontext():
            super()._maybe_log_save_evaluate(*args, **kwargs)

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        with self.decent.own():
            with self.decent.state_for_file(), self.decent.saving.step():
                super()._save_optimizer_and_scheduler(output_dir)
            with self.decent.saving.step():
                self.decent.save_part(output_dir)

    def _save_rng_state(self, output_dir: str) -> None:
        with self.decent.saving.step():
            super()._save_rng_state(output_dir)

    def _save_checkpoint(self, model: Any, trial: Any, *args: Any, **kwargs: Any) -> None:
        folder = Path(self._get_output_dir(trial=trial), f"{PREFIX_CHECKPOINT_DIR}-{self.state.global_step}")
        best = self.state.best_model_checkpoint
        earlier = list(folder.parent.glob(f"{PREFIX_CHECKPOINT_DIR}-*"))
        with self.decent.saving.checkpoint(folder, self.decent.discard):
            super()._save_checkpoint(model, trial, *args, **kwargs)
        self.decent.follow_rotation(earlier)
        if self.state.best_model_checkpoint == str(folder) and not folder.exists():
            self.state.best_model_checkpoint = best

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        super()._load_optimizer_and_scheduler(checkpoint)
        self.decent.resumed_from = checkpoint

    def _load_best_model(self) -> None:
        self.decent.agree()
        super()._load_best_model()
        if self.is_deepspeed_enabled:
            self.decent.mixing.consensus_()  # each engine has loaded the model of its own worker


class DecentTrainer(DecentTrainerMixin, Trainer):
    """The `Trainer`, with gossip; see `DecentTrainerMixin`."""
