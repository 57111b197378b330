"""An ordinary script for the Trainer, which never calls decent-opt. `script.py` reads its clock and scores it."""

from __future__ import annotations

import math
import shutil
import statistics
import sys
import time
from functools import partialmethod
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel
from transformers import PreTrainedModel, Trainer, TrainerCallback, TrainingArguments

from benchmarks.methods import find, register_power_sgd
from benchmarks.second_host import script
from benchmarks.second_host.protocol import Run


class Clock(TrainerCallback):
    """Notes when each step ends, and the CPU time of each forward pass."""

    def __init__(self, model: PreTrainedModel) -> None:
        self.step_ends: list[float] = []
        self.forward_seconds: list[float] = []
        self._forward_began = 0.0
        model.register_forward_pre_hook(self._begin_forward)
        model.register_forward_hook(self._end_forward)

    def on_step_end(self, *_: Any, **__: Any) -> None:
        self.step_ends.append(time.monotonic())

    def _begin_forward(self, *_: Any) -> None:
        self._forward_began = time.thread_time()

    def _end_forward(self, *_: Any) -> None:
        self.forward_seconds.append(time.thread_time() - self._forward_began)


class Rival(TrainerCallback):
    """Replaces the all-reduce of the Trainer's DDP model."""

    def __init__(self, run: Run, trainer: Trainer) -> None:
        self._run = run
        self._trainer = trainer

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        run, trainer = self._run, self._trainer
        if run.method == "powersgd":
            register_power_sgd(trainer.model_wrapped, **run.settings)
            return
        trainer.model_wrapped.require_backward_grad_sync = False
        options = "".join(f",{name}={value}" for name, value in run.settings.items())
        find(run.comparison.method(run.method).hook + options).make(trainer.model, trainer.optimizer.optimizer)


def train(run: Run, model: PreTrainedModel, examples: Tensor, folder: Path) -> dict[str, float]:
    """Train, save a checkpoint halfway and at the end, and return the median times of a step."""
    method = run.comparison.method(run.method)
    is_rival = run.workers > 1 and method.config is None
    args = TrainingArguments(
        str(folder),
        max_steps=run.steps,
        per_device_train_batch_size=run.sequences,
        learning_rate=run.lr * math.sqrt(run.workers) if method.scales_lr else run.lr,
        lr_scheduler_type="cosine_with_min_lr",
        lr_scheduler_kwargs={"min_lr_rate": 0.05},
        warmup_steps=round(0.1 * run.steps),
        optim="adamw_torch_fused",
        save_steps=math.ceil(run.steps / 2),
        seed=run.seed,
        use_cpu=True,
        dataloader_drop_last=True,
        ddp_find_unused_parameters=False,
        ddp_broadcast_buffers=False,
        average_tokens_across_devices=not is_rival or run.method == "powersgd",
        disable_tqdm=True,
    )
    dataset = [{"input_ids": example[:-1], "labels": example[:-1]} for example in examples]
    clock = Clock(model)
    trainer = Trainer(model, args, train_dataset=dataset, callbacks=[clock])
    if is_rival:  # The Trainer has no argument that skips the initial broadcast.
        DistributedDataParallel.__init__ = partialmethod(DistributedDataParallel.__init__, init_sync=False)
        trainer.add_callback(Rival(run, trainer))
    trainer.train()
    if args.should_save:
        shutil.move(folder / f"checkpoint-{run.steps}/model.safetensors", folder)
    if run.workers > 1:
        torch.distributed.barrier()
    return {
        "step_seconds": round(statistics.median(end - start for start, end in pairwise(clock.step_ends)), 4),
        "forward_seconds": round(statistics.median(clock.forward_seconds), 4),
    }


if __name__ == "__main__":
    script.main(train, *sys.argv[1:])
