"""The state that decent-opt adds to a Trainer, kept under the single attribute `trainer.decent`."""

from __future__ import annotations

import logging
import os
import shutil
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import torch
import transformers
from torch import nn
from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from decent_opt.checkpoint.collect import averaged_state
from decent_opt.config import Source
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.hugging_face.averaged_view import AveragedView, fingerprints
from decent_opt.integrations._internal.hugging_face.clipping import clip_for_mean
from decent_opt.integrations._internal.hugging_face.final_sync import take_last_changes
from decent_opt.integrations._internal.hugging_face.rank_checkpoints import RankParts, meet
from decent_opt.integrations._internal.hugging_face.round_metrics import RoundMetrics
from decent_opt.integrations._internal.hugging_face.saving import Saving, shown_as, without_tensors, written_where_asked
from decent_opt.integrations._internal.hugging_face.workers import Workers, on_any_rank
from decent_opt.integrations.accelerate import attach_deepspeed, decentralized
from decent_opt.integrations.ddp import decentralize
from decent_opt.islands import refuse_to_meet
from decent_opt.optim import Decentralized
from decent_opt.state.param_groups import STEP
from decent_opt.worker.worker import Worker

if TYPE_CHECKING:
    from transformers import Trainer

logger = logging.getLogger(__name__)

LOOKS = ("evaluate", "predict", "evaluation_loop", "prediction_loop", "save_model", "_save_checkpoint")
"""Trainer methods that read the model. Subclasses override some of them and call others directly."""


class TrainerSide:
    """Connect a Trainer to this worker's decentralized optimizer or DeepSpeed engine.

    Attributes:
        config: The source of the options.
        metrics: The communication metrics that are logged.
    """

    def __init__(self, trainer: Trainer) -> None:
        self.trainer = trainer
        self.config: Source = None
        self.metrics = RoundMetrics()
        self.resumed_from: str | None = None
        self._optimizer: Decentralized | None = None
        self._workers: Workers | None = None
        self._view: AveragedView | None = None  # Set while the workers' parameters may differ.
        self._synchronized_checksums: dict[str, int] = {}
        self.saving = Saving(lambda: self.rounds, lambda: trainer.accelerator.wait_for_everyone())
        self._epochs_are_watched = False

    def watch(self) -> None:
        """Patch the Trainer so that evaluation, saving and callbacks see the averaged model during training.

        This is called once, when the Trainer is constructed.
        """
        trainer: Any = self.trainer
        handler = trainer.callback_handler
        # Run after the callback that controls the training flow and before any that may read the model.
        handler.callbacks.insert(1, _BeginAndEnd(self))
        for name in LOOKS:
            if hasattr(trainer, name):
                setattr(trainer, name, self._with_averaged_model(getattr(trainer, name)))
        trainer._save_checkpoint = self._with_sync_before(trainer._save_checkpoint)
        handler.on_save = self._with_averaged_model(handler.on_save)
        handler.on_epoch_end = self._with_averaged_model(handler.on_epoch_end, lambda: self._epochs_are_watched)

    def _with_averaged_model(
        self, method: Callable[..., Any], wanted: Callable[[], bool] = lambda: True
    ) -> Callable[..., Any]:
        @wraps(method)
        def call(*args: Any, **kwargs: Any) -> Any:
            with self.average() if wanted() else nullcontext():
                return method(*args, **kwargs)

        return call

    def _with_sync_before(self, save: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(save)
        def call(*args: Any, **kwargs: Any) -> Any:
            self.meet()
            return save(*args, **kwargs)

        return call

    # -- Optimizer -----------------------------------------------------------------------------------------------

    def wrap(self, optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
        """Wrap an optimizer in `Decentralized`, unless it is already wrapped here or DeepSpeed is enabled."""
        inner = getattr(optimizer, "optimizer", optimizer)
        if self.trainer.is_deepspeed_enabled or self._optimizer in (optimizer, inner):
            return optimizer
        refuse_to_meet("the Trainer")
        self._workers = Workers(self.model, optimizer, self.config)
        self._optimizer = self._workers.optimizer
        self.trainer.optimizer = self._optimizer
        clip_for_mean(self.trainer.accelerator, self._optimizer)
        self._attach_metrics(self._optimizer.monitor)
        self.metrics.count_host(self._optimizer)
        return self._optimizer

    def attach(self) -> None:
        """Attach decent-opt to the DeepSpeed engine, if DeepSpeed is enabled."""
        if self.trainer.is_deepspeed_enabled:
            if self.trainer.accelerator.deepspeed_engine_wrapped is None:
                raise ConfigError(
                    "deepspeed: allowed with a Trainer is a transformers that makes the engine before the scheduler, "
                    f"as 5.23 does, got {transformers.__version__}; upgrade it, or use a loop of your own"
                )
            self._attach_metrics(attach_deepspeed(self.trainer.accelerator, self.config).decent.monitor)

    def _attach_metrics(self, monitor: Any) -> None:
        self.metrics = RoundMetrics()
        monitor.sinks.append(self.metrics)

    @property
    def model(self) -> nn.Module:
        """The unwrapped model, which is the one passed to callbacks."""
        assert self.trainer.model is not None
        return self.trainer.model

    @property
    def mixing(self) -> Any:
        """The optimizer or DeepSpeed engine that provides `consensus_()` and `averaged()`."""
        if self.trainer.is_deepspeed_enabled:
            return self.trainer.deepspeed
        assert self.trainer.optimizer is not None
        return decentralized(self.trainer.optimizer)

    @property
    def rounds(self) -> Worker:
        """The `Worker` that communicates with the other replicas."""
        mixing = self.mixing
        rounds: Worker = (mixing.decent if self.trainer.is_deepspeed_enabled else mixing).rounds
        return rounds

    # -- Training lifecycle --------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Finish the setup after everything is constructed and loaded, before the first step."""
        trainer = self.trainer
        if not trainer.is_deepspeed_enabled:
            if not isinstance(getattr(trainer.optimizer, "optimizer", None), Decentralized):
                raise ConfigError(
                    f"create_optimizer: {type(trainer).__name__} has to return what super().create_optimizer() "
                    "returns, got another; use optimizers= or optimizer_cls_and_kwargs= for an optimizer of your own"
                )
            if self._workers is not None and self._workers.hosts and self._workers.optimizer is self.mixing:
                self._workers.take(trainer.model_wrapped)
            else:
                decentralize(trainer.model_wrapped, self.mixing)
            if self.resumed_from is not None:
                self._load_part(self.resumed_from)
        self.resumed_from = None
        if self._view is not None:  # Left over from an interrupted training run.
            self._view.close()
            self._view = None
        if not self.rounds.alone:
            watched = any(map(_watches_epochs, trainer.callback_handler.callbacks))
            self._epochs_are_watched = on_any_rank(self.rounds, watched)  # A callback may exist on one rank only.
            self._view = AveragedView(self.model, self.mixing.averaged, lambda: int(self.rounds.group[STEP]))

    @property
    def apart(self) -> bool:
        """Whether the workers' parameters may currently differ."""
        return self._view is not None

    def average(self) -> AbstractContextManager[None]:
        """Return a context that holds the averaged model during training and restores the local model on exit."""
        return nullcontext() if self._view is None else self._view.average()

    def meet(self) -> None:
        """Replace the replicas with their average before an exact checkpoint, so that it stores the model once."""
        if self._view is not None and self.saves_parts and self.exact:
            self._view.meet(lambda: meet(self.mixing))

    def own(self) -> AbstractContextManager[None]:
        """Return a context that restores the local model inside an `average` context."""
        return nullcontext() if self._view is None else self._view.own()

    def agree(self) -> None:
        """Replace the replicas with their average, once, at the end of training. This is a collective call."""
        if self._view is not None:
            self._view.close()
            self._view = None
            self.mixing.consensus_()
            self._synchronized_checksums = fingerprints(self.model)

    def end(self) -> None:
        """Synchronize whatever was loaded or changed since `agree`, after all callbacks have run."""
        if not self.rounds.alone:
            take_last_changes(self.rounds, self.model, self._synchronized_checksums)

    # -- Per-rank checkpoints ------------------------------------------------------------------------------------

    @property
    def exact(self) -> bool:
        """Whether checkpoints hold each worker's own state in its part. A single worker uses the Trainer's files."""
        return self.rounds.config.exact_checkpoints and not self.rounds.alone

    @property
    def saves_parts(self) -> bool:
        """Whether this class writes per-rank parts. A DeepSpeed engine writes its own."""
        return not (self.trainer.is_deepspeed_enabled or self.trainer.args.save_only_model)

    def _part(self) -> RankParts:
        return RankParts(self.model, self.mixing, self.metrics, self.trainer.accelerator.scaler)

    def weights_on_each_node(self) -> AbstractContextManager[None]:
        """Return a context that honors `save_on_each_node` by writing the model wherever `args.should_save` is set."""
        trainer = self.trainer
        if not trainer.args.save_on_each_node or trainer.is_deepspeed_enabled:
            return nullcontext()
        return written_where_asked(trainer.accelerator.unwrap_model(self.model, keep_torch_compile=False))

    def state_for_file(self) -> AbstractContextManager[None]:
        """Return a context that substitutes the optimizer state that the Trainer writes.

        Exact checkpoints get the state without tensors, which are in the per-rank parts. Other checkpoints get the
        state averaged over the workers.
        """
        if not self.saves_parts:
            return nullcontext()
        optimizer = self.mixing
        writes = self.trainer.args.should_save
        return shown_as(optimizer, without_tensors(optimizer) if self.exact else averaged_state(optimizer, writes))

    def save_part(self, folder: str) -> None:
        """Write this rank's part of a checkpoint."""
        if not self.saves_parts:
            return
        self._part().clear(folder)
        self.trainer.accelerator.wait_for_everyone()
        self._part().save(folder, self.exact, in_files=not self.exact)

    def discard(self, folder: Path) -> None:
        """Remove a checkpoint folder on this machine, for example after a disk has filled up."""
        shutil.rmtree(folder, ignore_errors=True)

    def follow_rotation(self, earlier: list[Path]) -> None:
        """Remove the checkpoints in `earlier` that the Trainer has deleted on rank 0. This is a collective call."""
        if not (self.saves_parts and self.trainer.args.save_total_limit):
            return
        deleted = [folder.name for folder in earlier if self.trainer.is_world_process_zero() and not folder.exists()]
        for transport in self.rounds.transports:
            deleted = [name for names in cast("list[list[str]]", transport.gather(deleted)) for name in names]
        for folder in earlier:
            if folder.name in deleted:
                self.discard(folder)

    def _load_part(self, checkpoint: str) -> None:
        if on_any_rank(self.rounds, self._part().there(checkpoint)):  # A new machine has no parts yet.
            self._part().load(checkpoint)
        elif self.trainer.is_world_process_zero():
            logger.warning(
                "resume_from_checkpoint: %s has no parts of the workers (a plain Trainer's, or save_only_model); all "
                "start from the model in it",
                os.fspath(checkpoint),
            )


def _watches_epochs(callback: TrainerCallback) -> bool:
    """Return whether a callback is user-defined and may read the model at the end of an epoch."""
    kind = type(callback)
    return kind.on_epoch_end is not TrainerCallback.on_epoch_end and not kind.__module__.startswith("transformers.")


class _BeginAndEnd(TrainerCallback):
    """A callback that notifies `TrainerSide` when training begins and ends."""

    def __init__(self, side: TrainerSide) -> None:
        self.side = side

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        self.side.begin()

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        self.side.agree()
