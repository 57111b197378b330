"""Run a Trainer with a method that takes local steps. Replicas differ, so it evaluates and saves their average."""

from __future__ import annotations

import logging
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial, wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
import transformers
import transformers.trainer
from transformers import TrainerCallback

from decent_opt._patching import replaced
from decent_opt.checkpoint.collect import averaged_state
from decent_opt.checkpoint.files import names_in
from decent_opt.checkpoint.mixture import HasRounds, before_state_dict, needs_average, stop_watching, watch
from decent_opt.checkpoint.sharing import batches
from decent_opt.communication import control
from decent_opt.config import Source
from decent_opt.config.switches import check_not_elastic
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.fsdp.full_model import free_gathered
from decent_opt.integrations._internal.hugging_face.accelerate_fsdp import check_plain, decentralize_shards
from decent_opt.integrations._internal.hugging_face.accelerate_local_steps import attach_local_steps
from decent_opt.integrations._internal.hugging_face.averaged_view import AveragedView, fingerprints
from decent_opt.integrations._internal.hugging_face.checks import check_trainer_for_local_steps
from decent_opt.integrations._internal.hugging_face.clipping import clip_for_mean
from decent_opt.integrations._internal.hugging_face.final_sync import take_last_changes
from decent_opt.integrations._internal.hugging_face.fsdp_files import write_empty_optimizer
from decent_opt.integrations._internal.hugging_face.rank_checkpoints import RankParts, average_replicas
from decent_opt.integrations._internal.hugging_face.resume_check import part_with_model
from decent_opt.integrations._internal.hugging_face.run_file import restore_metrics, write_run_file
from decent_opt.integrations._internal.hugging_face.same_flow import FlowVotes, has_own_flow, share_flags
from decent_opt.integrations._internal.hugging_face.saving import follow_rotation, without_tensors
from decent_opt.integrations._internal.hugging_face.token_average import settle_token_average
from decent_opt.integrations._internal.hugging_face.trainer_base import TrainerHooks
from decent_opt.integrations._internal.hugging_face.workers import start_workers
from decent_opt.integrations.ddp import decentralize
from decent_opt.local_steps.state.param_groups import ROUND, STEP
from decent_opt.monitoring.job_times import timed_save
from decent_opt.optim import Decentralized

if TYPE_CHECKING:
    from transformers import Trainer

logger = logging.getLogger(__name__)

LOOKS = ("evaluate", "predict", "evaluation_loop", "prediction_loop", "save_model", "_save_checkpoint")
"""Trainer methods that read the model. Subclasses override some of them and call others directly."""


class LocalStepsHooks(TrainerHooks):
    """Connect a Trainer to this worker's decentralized optimizer or DeepSpeed engine."""

    def __init__(self, trainer: Trainer, config: Source) -> None:
        super().__init__(trainer, config)
        self._optimizer: Decentralized | None = None
        self._view: AveragedView | None = None  # Set while the workers' parameters may differ.
        self._synchronized_checksums: dict[str, int] = {}
        self._epochs_are_watched = False
        self._has_lost_parts = False
        self._first_step = 0
        self._votes: FlowVotes | None = None
        self._voted_step = 0
        self._voted_round = 0

    def install(self) -> None:
        """Patch the Trainer so that evaluation, saving and callbacks see the averaged model during training."""
        trainer: Any = self.trainer
        check_trainer_for_local_steps(trainer)
        handler = trainer.callback_handler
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
        @timed_save()
        def call(*args: Any, **kwargs: Any) -> Any:
            self.average_replicas()
            return save(*args, **kwargs)

        return call

    # -- Optimizer -----------------------------------------------------------------------------------------------

    def restart(self) -> None:
        """Make the Trainer create a new optimizer under FSDP2, because Accelerate cannot prepare one over shards."""
        if self.trainer.is_fsdp_enabled and self._optimizer is not None:
            self._optimizer.close()
            self._optimizer = None
            self.trainer.optimizer = None

    def wrap(self, optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
        """Wrap an optimizer in `Decentralized`, unless it is already wrapped here or the model is not prepared yet."""
        self.trainer.accelerator.wait_for_everyone()  # Waits up to ddp_timeout: a rank may still be loading its data.
        inner = getattr(optimizer, "optimizer", optimizer)
        if self.trainer.is_deepspeed_enabled or self._optimizer in (optimizer, inner):
            return optimizer
        check_not_elastic("the Trainer")
        if self.trainer.is_fsdp_enabled:  # `begin` wraps it, when the model is sharded.
            check_plain(optimizer)
            return optimizer
        wrapped = start_workers(self.model, optimizer, self.config)
        self.trainer.optimizer = wrapped
        self._adopt(wrapped)
        return wrapped

    def _adopt(self, optimizer: Decentralized) -> None:
        if optimizer.rounds.config.on_peer_loss == "continue":
            raise ConfigError(
                'on_peer_loss must be "raise" with the Trainer, whose own collectives need all ranks, got "continue". '
                "Set recovery=True to restart from the last checkpoint, or write your own loop with decentralize()."
            )
        self._optimizer = optimizer
        clip_for_mean(self.trainer.accelerator, optimizer)
        self.connected = True
        self.count_records(optimizer.monitor)
        self.metrics.count_host(optimizer)

    def attach(self) -> None:
        engine = self.trainer.accelerator.deepspeed_engine_wrapped.engine
        attach_local_steps(self.trainer.accelerator, engine, self.config)
        self.count_records(engine.decent.monitor)
        self.connected = True

    # -- Training lifecycle --------------------------------------------------------------------------------------

    def load_model(self, checkpoint: str, load: Callable[[], None]) -> None:
        """Take the weights from this host's own part if it lacks the Trainer's file, which holds the same average."""
        if self.is_sharded or (part := part_with_model(Path(checkpoint))) is None:
            load()
            return
        sizes = part.sizes()  # DDP's broadcast supplies the frozen weights if they differ from rank 0's.
        for batch in batches({name: sizes[name].nbytes for name in names_in(part.rest["model"])}):
            self.model.load_state_dict({n.removeprefix("/model/"): t for n, t in part.read(batch).items()}, False)

    def resume_without_state(self) -> None:
        self._has_lost_parts = True
        if self.trainer.is_deepspeed_enabled:
            self.mixing.decent.enter_loaded(None)

    def begin(self) -> None:
        """Finish the setup after everything is constructed and loaded, before the first step."""
        trainer: Any = self.trainer
        if trainer.is_deepspeed_enabled:
            if not hasattr(trainer.deepspeed, "decent"):
                raise ConfigError(
                    "transformers must create the DeepSpeed engine before the scheduler, as 5.23 does, got "
                    f"{transformers.__version__}. Upgrade it, or write your own training loop."
                )
            if self.resumed_from is not None:
                step = int(self.rounds.group[STEP])
                if step:  # Otherwise the engine found no state of its own, and counts rounds from the start.
                    restore_metrics(self.resumed_from, self.metrics, step)
        else:
            if trainer.is_fsdp_enabled:
                self._adopt(decentralize_shards(trainer.accelerator, self.model, trainer.optimizer, self.config))
            else:
                self._take_over_ddp()
            if self.resumed_from is not None:
                # Only the parts have the counters. Without them, the optimizer may still have loaded its step.
                self.metrics.step = int(self.rounds.group[STEP])
                if not self._has_lost_parts:
                    self._load_part(self.resumed_from)
        settle_token_average(trainer.args, self.resumed_from)
        self.resumed_from = None
        self._has_lost_parts = False
        self._view = None
        self._votes = None
        if not self.rounds.alone:
            answers = control().gather((self.averages_after_epochs, has_own_flow(trainer)))
            self._epochs_are_watched, needs_votes = map(any, zip(*answers, strict=True))
            self._votes = FlowVotes() if needs_votes else None
            self._voted_step = trainer.state.global_step
            self._voted_round = self.rounds.group[ROUND]
            self._first_step = int(self.rounds.group[STEP])
            averaged = partial(self.rounds.compressed, self.mixing.averaged)
            self._view = AveragedView(self.model, averaged, lambda: int(self.rounds.group[STEP]))
            before_state_dict(self.model, self._check_averaged)

    @contextmanager
    def training(self) -> Iterator[None]:
        try:
            yield
        finally:
            if self._view is not None:  # After an error, the script may save what this rank has, with a warning.
                watch(self.model, self._owner)

    @property
    def _owner(self) -> HasRounds:
        owner: HasRounds = self.mixing.decent if self.trainer.is_deepspeed_enabled else self.mixing
        return owner

    def _check_averaged(self) -> None:
        """Raise `ConfigError` if this worker has taken steps since the replicas were loaded or averaged."""
        if self.rounds.group[STEP] != self._first_step and needs_average(self._owner):
            raise ConfigError(
                'algorithm must be "sparse" or "allreduce" if a callback takes the model\'s state_dict() between '
                f'steps, got "{self.rounds.config.algorithm}", whose replicas differ. To keep local steps, take it in '
                "on_save, on_evaluate or on_epoch_end, or inside `with trainer.consensus_model():` on all ranks."
            )

    def _take_over_ddp(self) -> None:
        trainer = self.trainer
        if not isinstance(getattr(trainer.optimizer, "optimizer", None), Decentralized):
            raise ConfigError(
                f"create_optimizer of {type(trainer).__name__} must return what super().create_optimizer() returns, "
                "got another optimizer. Pass yours as optimizers= or optimizer_cls_and_kwargs=, or use "
                'algorithm="allreduce".'
            )
        decentralize(trainer.model_wrapped, self.mixing)

    @property
    def apart(self) -> bool:
        """Whether the workers' parameters may currently differ."""
        return self._view is not None

    @property
    def averages_after_epochs(self) -> bool:
        return any(map(_watches_epochs, self.trainer.callback_handler.callbacks))

    def logs(self) -> dict[str, float]:
        return self.metrics.values() if self.apart else {}

    @contextmanager
    def after_step(self) -> Iterator[None]:
        """Agree on the Trainer's next actions, and hold one average for evaluation, saving, and their callbacks."""
        acts_together = self._agree_on_flow()
        flow = self.trainer.control
        if flow.should_save:
            self.average_replicas()
        with self.average() if flow.should_evaluate or flow.should_save else nullcontext():
            yield
        if acts_together:  # The callbacks of these actions may have asked to stop.
            share_flags(self.trainer.control)

    def _agree_on_flow(self) -> bool:
        """Vote after a step or an epoch, and return whether all ranks have waited for each other."""
        if self._votes is None:
            return False
        if self._voted_step != self.trainer.state.global_step:
            self._voted_step = self.trainer.state.global_step
            had_round = self._voted_round != self.rounds.group[ROUND] or self.rounds.local_step.quantizes_gradients
            self._voted_round = self.rounds.group[ROUND]
            has_communicated = had_round or bool(self.trainer.args.average_tokens_across_devices)
            return self._votes.after_step(self.trainer.control, has_communicated)
        if self._epochs_are_watched:  # Otherwise the ranks' epochs may end at different steps.
            share_flags(self.trainer.control)
        return self._epochs_are_watched

    def average(self) -> AbstractContextManager[None]:
        """Return a context that holds the averaged model during training and restores the local model on exit."""
        return nullcontext() if self._view is None else self._view.average()

    @timed_save(count=0)
    def average_replicas(self) -> None:
        """Replace the replicas with their average before an exact checkpoint, so that it stores the model once."""
        if self._view is None or not self.exact or self.trainer.args.save_only_model:
            return
        # Otherwise DeepSpeed would need two averages, before and after it saves each replica.
        if self.saves_parts or self.rounds.algorithm.compressor is not None:
            self._view.average_replicas(lambda: average_replicas(self.mixing))

    def own(self) -> AbstractContextManager[None]:
        """Return a context that restores the local model inside an `average` context."""
        return nullcontext() if self._view is None else self._view.own()

    @contextmanager
    def loading_best_model(self) -> Iterator[None]:
        self.agree()
        yield
        if self.trainer.is_deepspeed_enabled:
            average_replicas(self.mixing)  # Each engine has loaded the model of its own worker.

    def agree(self) -> None:
        """Replace the replicas with their average, once, at the end of training. This is a collective call."""
        if self._votes is not None:
            self._votes.finish()
        if self._view is not None:
            stop_watching(self.model)
            self._view = None
            average_replicas(self.mixing)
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
        free_gathered(self.model)
        return RankParts(self.model, self.mixing, self.metrics, self.trainer.accelerator.scaler)

    @contextmanager
    def saving_checkpoint(self, folder: Path) -> Iterator[None]:
        """Save on all ranks or on none, and rotate the checkpoints on every machine."""
        earlier = self.make_folder(folder)
        with self.saving.checkpoint(folder, partial(shutil.rmtree, ignore_errors=True)):
            yield
        if (self.saves_parts or self.is_sharded) and self.trainer.args.save_total_limit:
            follow_rotation(earlier)

    @contextmanager
    def saving_optimizer(self, folder: str) -> Iterator[None]:
        """Add this rank's part and the run file to the optimizer state that the Trainer writes."""
        # With FSDP2 the Trainer also writes the model here, and that must be the average.
        with nullcontext() if self.trainer.is_fsdp_enabled else self.own():
            with self.state_for_file(folder), self.saving.step():
                yield
            with self.own(), self.saving.step():
                self.save_part(folder)
                if self.trainer.args.should_save:
                    write_run_file(Path(folder), [], self.metrics, self.trainer.args.average_tokens_across_devices)

    def state_for_file(self, folder: str) -> AbstractContextManager[None]:
        """Return a context that substitutes the optimizer state that the Trainer writes.

        Exact checkpoints get the state without tensors, which are in the per-rank parts. Other checkpoints get the
        state averaged over the workers. With FSDP2 the parts always hold the state.
        """
        if not self.saves_parts:
            return nullcontext()
        optimizer = self.mixing
        writes = self.trainer.args.should_save
        if self.trainer.is_fsdp_enabled:
            return replaced(
                transformers.trainer, save_fsdp_optimizer=lambda *_: write_empty_optimizer(folder) if writes else None
            )
        state = without_tensors(optimizer) if self.exact else averaged_state(optimizer, writes)
        return replaced(optimizer, state_dict=lambda: state)

    def save_part(self, folder: str) -> None:
        """Write this rank's part of a checkpoint."""
        if not self.saves_parts:
            return
        self._part().clear(folder)
        self.trainer.accelerator.wait_for_everyone()
        self._part().save(folder, self.exact, in_files=not (self.exact or self.trainer.is_fsdp_enabled))

    def _load_part(self, checkpoint: str) -> None:
        if any(control().gather(self._part().there(checkpoint))):  # A new machine has no parts yet.
            self._part().load(checkpoint)
        elif self.trainer.is_world_process_zero():
            logger.warning(
                "The checkpoint %s has no per-rank state, so all workers start from the model in it. A plain Trainer, "
                "the quantized all-reduce and save_only_model write such checkpoints.",
                os.fspath(checkpoint),
            )


def _watches_epochs(callback: TrainerCallback) -> bool:
    """Return whether a callback is user-defined and may read the model at the end of an epoch."""
    kind = type(callback)
    return kind.on_epoch_end is not TrainerCallback.on_epoch_end and not kind.__module__.startswith("transformers.")
