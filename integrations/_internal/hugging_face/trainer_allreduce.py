"""Run a Trainer with the quantized all-reduce or m/n blocks. Replicas are bit-identical, as in a plain Trainer."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from decent_opt.config import DecentConfig, Source
from decent_opt.config.method import resolve_method
from decent_opt.config.switches import check_not_elastic
from decent_opt.integrations._internal.block_files import load_blocks, save_blocks
from decent_opt.integrations._internal.deepspeed.attaching import attach_engine
from decent_opt.integrations._internal.hugging_face.allreduce import AttachedModel, attach_allreduce, unwrap_optimizer
from decent_opt.integrations._internal.hugging_face.layout import load_options
from decent_opt.integrations._internal.hugging_face.other_models import compress_other_models
from decent_opt.integrations._internal.hugging_face.resume_check import PARTS
from decent_opt.integrations._internal.hugging_face.run_file import (
    restore_metrics,
    saved_method,
    write_run_file,
)
from decent_opt.integrations._internal.hugging_face.saving import follow_rotation
from decent_opt.integrations._internal.hugging_face.trainer_base import TrainerHooks

if TYPE_CHECKING:
    from transformers import Trainer


class AllReduceHooks(TrainerHooks):
    """Register the quantized all-reduce on the Trainer's model or DeepSpeed engine, and log its metrics.

    Attributes:
        options: The options in force, including those taken from the checkpoint.
    """

    def __init__(self, trainer: Trainer, config: Source, options: DecentConfig) -> None:
        super().__init__(trainer, config)
        self.options = options
        self._attached: AttachedModel | None = None
        self._attached_to: tuple[object, object] | None = None

    @property
    def source(self) -> Source:
        return self.options

    def attach(self) -> None:
        engine = self.trainer.accelerator.deepspeed_engine_wrapped.engine
        attach_engine(engine, self.options)
        self._attached_to = (engine, None)
        self.count_records(engine.decent.monitor)
        self.connected = True

    def begin(self) -> None:
        trainer: Any = self.trainer
        if not trainer.is_deepspeed_enabled:
            self._attach_to_model()
        elif self._attached_to != (trainer.deepspeed, None):  # transformers 4 creates the scheduler before the engine.
            self.attach()
        # TRL keeps its reference model in an attribute.
        compress_other_models(trainer.accelerator, vars(trainer).values(), self.options)
        if self.resumed_from is not None:
            if (saved := saved_method(self.resumed_from, trainer.args.ddp_timeout)) is not None:
                requested = load_options(self.config, trainer.accelerator.state.deepspeed_plugin)
                self.metrics.report.reason = resolve_method(requested, saved=saved).reason
            restore_metrics(self.resumed_from, self.metrics, trainer.state.global_step)
            if self._attached is not None:  # A DeepSpeed engine restores its own state.
                self._attached.resume_at(self.metrics.step)
                load_blocks(self._attached.state, self.resumed_from)
        self.resumed_from = None

    def _attach_to_model(self) -> None:
        trainer: Any = self.trainer
        optimizer = unwrap_optimizer(trainer.optimizer)
        if self._attached_to == (trainer.model_wrapped, optimizer):  # `train()` is called again.
            return
        check_not_elastic("the Trainer")
        self._attached = attach_allreduce(trainer.accelerator, trainer.model_wrapped, [optimizer], self.options)
        self._attached_to = (trainer.model_wrapped, optimizer)
        self.count_records(self._attached.state.monitor)
        self.connected = True

    def count_down(self, steps_left: int | None) -> None:
        trainer: Any = self.trainer
        attached = trainer.deepspeed.decent if trainer.is_deepspeed_enabled else self._attached
        if attached is not None and (sparse := attached.state.sparse) is not None and sparse.auto is not None:
            sparse.auto.count_down(steps_left)

    def logs(self) -> dict[str, float]:
        return self.metrics.values() if self.connected and self.trainer.args.world_size > 1 else {}

    @contextmanager
    def saving_checkpoint(self, folder: Path) -> Iterator[None]:
        """Add the run file. If all hosts write, save on all of them or on none, and rotate checkpoints on each."""
        trainer: Any = self.trainer
        args = trainer.args
        earlier = self.make_folder(folder)
        has_blocks = self.options.has_random_blocks and not getattr(args, "enable_jit_checkpoint", False)
        # Otherwise nothing may be collective, because single ranks save just-in-time checkpoints.
        votes = self.is_sharded or trainer.is_deepspeed_enabled or has_blocks or self.recovery
        with self.saving.checkpoint(folder, partial(shutil.rmtree, ignore_errors=True)) if votes else nullcontext():
            with self.saving.step():
                if args.should_save:
                    shutil.rmtree(folder / PARTS, ignore_errors=True)  # of an overwritten checkpoint of another method
                    write_run_file(folder, [self.options], self.metrics)
            yield
        if (self.is_sharded or has_blocks) and args.save_total_limit:
            follow_rotation(earlier)

    @contextmanager
    def saving_optimizer(self, folder: str) -> Iterator[None]:
        """Wait for all hosts afterward, because rank 0 then marks the checkpoint as complete and deletes older ones."""
        with self.saving.step():
            yield
            if self._attached is not None:
                save_blocks(self._attached.state, folder)
