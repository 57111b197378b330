"""Hugging Face Trainer integration: use `DecentTrainer` as a drop-in replacement for `Trainer`.

    from decent_opt.integrations.transformers import DecentTrainer, DecentTrainingArguments

For a Trainer subclass, list the mixin first: `class MyTrainer(DecentTrainerMixin, Seq2SeqTrainer)`.

With the default method, the Trainer behaves like the plain one, and ZeRO and FSDP keep their sharding. With local
steps, it evaluates and saves the workers' average. A sharded model then gets one replica per host.
"""

from __future__ import annotations

import shlex
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
import transformers.trainer
from transformers import Trainer, TrainingArguments
from transformers.integrations.deepspeed import is_deepspeed_zero3_enabled
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from decent_opt._private_api import TRANSFORMERS
from decent_opt.checkpoint.disk_full import DiskFullError
from decent_opt.checkpoint.manifest import MANIFEST
from decent_opt.checkpoint.saves import new_run_id
from decent_opt.communication import control
from decent_opt.config import Source
from decent_opt.config.layers import Layer, Layers, Priority, spell_source
from decent_opt.integrations._internal.hugging_face.checks import check_trainer
from decent_opt.integrations._internal.hugging_face.fsdp_by_host import install_mesh
from decent_opt.integrations._internal.hugging_face.layout import choose_sharding
from decent_opt.integrations._internal.hugging_face.recovery import recovery_for
from decent_opt.integrations._internal.hugging_face.reference_cache import share_reference_cache
from decent_opt.integrations._internal.hugging_face.resume_check import agree_on_resume
from decent_opt.integrations._internal.hugging_face.same_job import same_job
from decent_opt.integrations._internal.hugging_face.saving import fsdp_files_as_steps
from decent_opt.integrations._internal.hugging_face.sharding import (
    engines_by_host,
    options_before_agreement,
    prepare_for_sharding,
)
from decent_opt.integrations._internal.hugging_face.trainer_base import BeginAndEnd, TrainerHooks
from decent_opt.integrations._internal.hugging_face.trainer_method import choose_for_new_run, choose_for_training
from decent_opt.integrations._internal.hugging_face.trl_metrics import metrics_in_background
from decent_opt.monitoring.activity import active_on_error
from decent_opt.monitoring.job_times import timed_save

__all__ = ["DecentArguments", "DecentTrainer", "DecentTrainerMixin", "DecentTrainingArguments"]

TRANSFORMERS.check()


@dataclass
class DecentArguments:
    """A mixin for training arguments that adds the `--decent_opt` flag to `HfArgumentParser`.

    Use it as in `class Arguments(DecentArguments, Seq2SeqTrainingArguments)`.
    """

    decent_opt: str | None = field(
        default=None,
        metadata={
            "help": "A decent-opt method (allreduce, sparse, onebit, pd, cpd or blocks), or options as the path of a "
            "JSON or YAML file or as JSON text. It overrides DeepSpeed's block and DECENT_OPT_CONFIG."
        },
    )

    def __post_init__(self) -> None:
        getattr(super(), "__post_init__", lambda: None)()
        if is_deepspeed_zero3_enabled():  # `from_pretrained` will shard the model before there is a Trainer.
            prepare_for_sharding(_source(None, self))


@dataclass
class DecentTrainingArguments(DecentArguments, TrainingArguments):
    """`TrainingArguments` with the `--decent_opt` flag."""


if TYPE_CHECKING:
    from transformers import Trainer as _Base
else:
    _Base = object


class DecentTrainerMixin(_Base):
    """Add decent-opt's communication to a `Trainer` or a subclass of it. It must come first in the list of bases.

    With local steps, `evaluate`, `predict`, `evaluation_loop`, `prediction_loop`, `save_model` and `_save_checkpoint`
    see the workers' average, even if a subclass overrides them. A checkpoint holds that average as its model, and each
    worker's optimizer state in `decent_opt/rank-r-of-n` or in DeepSpeed's folders.

    Args:
        decent_opt: The options, in any form that the `config` argument of `Decentralized` accepts. They are
            merged with the other sources, of which `args.decent_opt` and the launcher's `--config` take precedence. It
            must not be given if the optimizer is one of decent_opt's own.
        args, kwargs: Passed on to the Trainer.

    Raises:
        ConfigError: If a setting is not supported. The message names an alternative; see integrations/README.md.
    """

    @active_on_error()
    def __init__(self, *args: Any, decent_opt: Source = None, **kwargs: Any) -> None:
        # Keep all our state under one attribute, so that it cannot collide with the names of other Trainer subclasses.
        self.decent = TrainerHooks(self, decent_opt)
        given = next((item for item in (*args, *kwargs.values()) if isinstance(item, TrainingArguments)), None)
        share_reference_cache(given)
        plugin = getattr(given, "deepspeed_plugin", None)
        options = options_before_agreement(_source(decent_opt, given), plugin)
        with nullcontext() if options is None else engines_by_host(plugin, options):  # for TRL's reference model
            super().__init__(*args, **kwargs)
        self.decent.config = _source(decent_opt, self.args)
        check_trainer(self)
        choose_for_new_run(self)
        if self.args.device.type == "cpu":
            # transformers 4 loads checkpoints to "cpu:0", which torch 2.11 does not know.
            self.args.__dict__["_setup_devices"] = torch.device("cpu")
        # Run after the callback that controls the training flow and before any that may read the model.
        self.callback_handler.callbacks.insert(1, BeginAndEnd(self))

    def consensus_model(self) -> AbstractContextManager[None]:
        """Return a context in which the model holds the average of all workers. This is a collective call.

        Each worker's local parameters are restored on exit. Outside of training, the context has no effect. With local
        steps, a callback such as `on_step_end` needs it for `state_dict()`, which otherwise raises `ConfigError`.
        """
        return self.decent.average()

    # -- Overrides of Trainer methods ----------------------------------------------------------------------------

    def create_accelerator_and_postprocess(self) -> None:
        """Create the Trainer's Accelerator, which under FSDP2 gets a mesh of shard groups if it needs them."""
        super().create_accelerator_and_postprocess()
        source = _source(self.decent.config, self.args)
        model = getattr(self, "model", None)
        options = options_before_agreement(source, self.accelerator.state.deepspeed_plugin, model)
        choose_sharding(self.accelerator, options is None, model)
        install_mesh(self.accelerator, source)

    @active_on_error()
    def train(self, *args: Any, **kwargs: Any) -> Any:
        """Train the model, and return with the same weights on all workers.

        A checkpoint is resumed with the method that it was saved with.
        """
        asked = args[0] if args else kwargs.pop("resume_from_checkpoint", None)
        recovery = recovery_for(self)
        with same_job(self, asked) if recovery else nullcontext(asked) as asked:
            checkpoint = recovery.find(asked) if recovery else agree_on_resume(self, asked, self.decent.is_sharded)
            choose_for_training(self, checkpoint if isinstance(checkpoint, str) else None)
            self.decent.restart()
            self.decent.run_id = new_run_id(control(self.args.ddp_timeout))
            recovering = recovery.training() if recovery else nullcontext()
            with self.decent.sharding_by_host(), self.decent.training(), recovering, metrics_in_background(self):
                result = super().train(checkpoint, *args[1:], **kwargs)
        self.decent.end()
        return result

    def create_optimizer(self, *args: Any, **kwargs: Any) -> torch.optim.Optimizer:
        """Create the Trainer's optimizer, and wrap it if the method takes local steps."""
        return self.decent.wrap(super().create_optimizer(*args, **kwargs))

    def create_scheduler(self, *args: Any, **kwargs: Any) -> torch.optim.lr_scheduler.LRScheduler:
        """Create the Trainer's scheduler. At this point the model is prepared, and no checkpoint is loaded yet."""
        # If DeepSpeed's config names an optimizer but no scheduler, this is first called while the engine is built.
        if self.is_deepspeed_enabled and self.accelerator.deepspeed_engine_wrapped is not None:
            self.decent.attach()
        return super().create_scheduler(*args, **kwargs)

    def log(self, logs: dict[str, float], *args: Any, **kwargs: Any) -> None:
        """Log metrics, and add those of `RoundMetrics` whenever the training loss is logged."""
        if "loss" in logs:
            logs.update(self.decent.logs())
        super().log(logs, *args, **kwargs)

    def evaluate(self, *args: Any, **kwargs: Any) -> dict[str, float]:
        """Evaluate the model. During training, this uses the average of all workers."""
        with self.decent.sharding_by_host(), self.consensus_model(), metrics_in_background(self):
            return super().evaluate(*args, **kwargs)

    def predict(self, *args: Any, **kwargs: Any) -> Any:
        """Run prediction. During training, this uses the average of all workers."""
        with self.decent.sharding_by_host(), self.consensus_model():
            return super().predict(*args, **kwargs)

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        """Save the model.

        During training, this saves the average of all workers and must be called on all ranks. After training, it saves
        the model as it is.
        """
        with self.consensus_model(), self.decent.saving.step(), self.decent.weights_on_each_node():
            super().save_model(*args, **kwargs)

    def _maybe_log_save_evaluate(self, *args: Any, **kwargs: Any) -> None:
        recovery = self.decent.recovery
        with self.decent.after_step(), recovery.skipping_periodic_save() if recovery else nullcontext():
            super()._maybe_log_save_evaluate(*args, **kwargs)
        if recovery and recovery.skipped and self.control.should_training_stop:  # The run must not end without a save.
            recovery.skipped = None
            self.control.should_save = True
            self._maybe_log_save_evaluate(*args, **kwargs)

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        with self.decent.saving_optimizer(output_dir), fsdp_files_as_steps(transformers.trainer, self.decent.saving):
            super()._save_optimizer_and_scheduler(output_dir)

    def _save_rng_state(self, output_dir: str) -> None:
        with self.decent.saving.step():
            super()._save_rng_state(output_dir)
            self.decent.label_random_state(output_dir)

    @timed_save()
    def _save_checkpoint(self, model: Any, trial: Any, *args: Any, **kwargs: Any) -> None:
        folder = Path(self._get_output_dir(trial=trial), f"{PREFIX_CHECKPOINT_DIR}-{self.state.global_step}")
        plain = partial(super()._save_checkpoint, model, trial, *args, **kwargs)

        def save() -> None:
            with self.decent.saving_checkpoint(folder):
                self.decent.label_checkpoint(folder)
                plain()

        best = self.state.best_model_checkpoint
        try:
            if self.decent.recovery is None or not self.decent.recovery.save(folder, save):
                (folder / MANIFEST).unlink(missing_ok=True)  # It would describe the checkpoint that is overwritten.
                save()
        except DiskFullError:
            self.state.best_model_checkpoint = best
            raise
        if self.decent.recovery is not None:
            self.decent.recovery.skipped = None

    def _load_from_checkpoint(self, resume_from_checkpoint: str, *args: Any, **kwargs: Any) -> None:
        load = partial(super()._load_from_checkpoint, resume_from_checkpoint, *args, **kwargs)
        self.decent.load_model(resume_from_checkpoint, load)

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        super()._load_optimizer_and_scheduler(checkpoint)
        self.decent.resumed_from = checkpoint

    def _load_best_model(self) -> None:
        with self.decent.loading_best_model():
            super()._load_best_model()


class DecentTrainer(DecentTrainerMixin, Trainer):
    """The `Trainer` with decent-opt's communication; see `DecentTrainerMixin`."""


def _source(argument: Source, args: object) -> Layers | None:
    """Return the options given to the Trainer and those of its training arguments, or None if there are neither."""
    if isinstance(argument, Layers):
        return argument
    layers = []
    if argument is not None:
        layers.append(Layer(Priority.SCRIPT, f"decent_opt={spell_source(argument)}", argument))
    if (named := getattr(args, "decent_opt_source", None)) is not None:  # A recipe's, which may be in its job file.
        layers += named.items
    elif (flag := getattr(args, "decent_opt", None)) is not None:
        shown = shlex.quote(flag) if isinstance(flag, str) else spell_source(flag)
        layers.append(Layer(Priority.FLAG, f"--decent_opt {shown}", flag))
    return Layers(tuple(layers)) if layers else None
