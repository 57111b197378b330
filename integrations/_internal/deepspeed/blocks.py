"""m/n gradient blocks under ZeRO stage 0: each worker sends a fraction tau of its gradient instead of all-reducing.

    {"train_micro_batch_size_per_gpu": 8, ..., "decent_opt_blocks": {"tau": 0.25, "estimator": "error_feedback"}}

At each accumulation boundary, the flattened gradient is replaced by the estimate of its mean from `BlockMean`
(`sparsification/mean.py`). The estimate is the same on all workers, so the replicas stay identical and DeepSpeed's
checkpoints cover them. The estimator state differs between ranks, so each rank saves its own next to DeepSpeed's files.
"""

from __future__ import annotations

import inspect
import os
from pathlib import Path
from typing import Any

import torch

from decent_opt.communication import connect, ring_all_reduce_bytes
from decent_opt.config.sources import unknown
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.deepspeed.checkpoint import described, tag_of
from decent_opt.integrations._internal.distributed import raise_on_all_ranks
from decent_opt.monitoring import Monitor, RoundRecord
from decent_opt.monitoring.job_times import timed_save
from decent_opt.sparsification import BlockMean

OPTIONS = ("warmup_steps", *(n for n in inspect.signature(BlockMean).parameters if n not in ("numel", "transport")))
"""The options of `BlockMean`, plus `warmup_steps`, the number of initial steps that all-reduce full gradients."""


class BlockGradients:
    """Replace a DeepSpeed engine's `allreduce_gradients` with an exchange of gradient blocks.

    The instance is available as `engine.decent`. Construction is collective.

    Attributes:
        monitor: receives one record of kind "gradient" per step.
        warmup_steps: the number of initial steps that all-reduce full gradients.

    Raises:
        ConfigError, Disagreement: on every rank, if the options are invalid or differ between ranks.
    """

    def __init__(self, engine: Any, options: dict[str, Any]) -> None:
        self.engine = engine
        self.config = dict(options)
        self.monitor = Monitor()
        self._parameters = [p for p in engine.module.parameters() if p.requires_grad]
        self.warmup_steps = options.get("warmup_steps", 0)
        self.transport = connect()
        self._all_reduce = engine.allreduce_gradients
        self._save = engine.save_checkpoint
        self._load = engine.load_checkpoint
        engine.decent = self
        if self.transport.size == 1:
            return
        numel = sum(p.numel() for p in self._parameters)
        mean_options = {name: value for name, value in options.items() if name != "warmup_steps"}
        self.mean = BlockMean(numel, transport=self.transport, **mean_options)
        engine.allreduce_gradients = self.allreduce_gradients
        engine.save_checkpoint = self.save_checkpoint
        engine.load_checkpoint = self.load_checkpoint

    @torch.no_grad()
    def allreduce_gradients(self, *args: Any, **kwargs: Any) -> None:
        """Replace the gradients with the estimate of their mean at an accumulation boundary. Collective."""
        if not self.engine.is_gradient_accumulation_boundary():
            return
        step = self.engine.global_steps + 1
        dense_bytes = self._all_reduce_bytes()
        if step <= self.warmup_steps:
            self._all_reduce(*args, **kwargs)
            self.monitor.emit(RoundRecord("gradient", step, -1, {-1: dense_bytes}, {-1: dense_bytes}, dense_bytes))
            return
        gradients = [torch.zeros_like(p) if p.grad is None else p.grad for p in self._parameters]
        flat = torch.cat([g.reshape(-1).to(torch.promote_types(g.dtype, torch.float32)) for g in gradients])
        parts = self.mean.mean_(flat).split([p.numel() for p in self._parameters])
        for parameter, gradient, part in zip(self._parameters, gradients, parts, strict=True):
            parameter.grad = gradient.copy_(part.view_as(gradient))
        traffic = self.mean.traffic
        record = RoundRecord("gradient", step, -1, dict(traffic.sent), dict(traffic.received), dense_bytes)
        record.wait_seconds.update(traffic.wait_seconds)
        self.monitor.emit(record)

    def _all_reduce_bytes(self) -> int:
        dtype: torch.dtype = self.engine.communication_data_type
        return ring_all_reduce_bytes(sum(p.numel() for p in self._parameters) * dtype.itemsize, self.transport.size)

    @timed_save()
    def save_checkpoint(self, save_dir: Any, tag: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Save a DeepSpeed checkpoint together with each rank's estimator state."""
        tag = f"global_step{self.engine.global_steps}" if tag is None else str(tag)
        part = self._part(save_dir, tag)
        part.parent.mkdir(parents=True, exist_ok=True)
        torch.save(self.mean.state_dict(), part.with_suffix(".tmp"))
        os.replace(part.with_suffix(".tmp"), part)
        return self._save(save_dir, tag, *args, **kwargs)

    def load_checkpoint(self, load_dir: Any, tag: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Load a DeepSpeed checkpoint and, if it has one, this rank's estimator state."""
        tag = tag_of(load_dir, tag)
        saved: dict[str, Any] | None = None
        with raise_on_all_ranks() as fingerprint:
            fingerprint["tag of the checkpoint"] = described(tag)
            fingerprint["folder of the checkpoint"] = "one" if Path(load_dir, tag or "").is_dir() else "none"
            if tag is not None and (part := self._part(load_dir, tag)).exists():
                saved = torch.load(part, map_location="cpu", weights_only=True)
            fingerprint["part of a checkpoint"] = "none" if saved is None else f"one of step {saved['steps']}"
        result = self._load(load_dir, tag, *args, **kwargs)
        if result[0] is not None and saved is not None:
            with raise_on_all_ranks():
                self.mean.load_state_dict(saved)
        return result

    def _part(self, folder: Any, tag: str) -> Path:
        return Path(folder, tag, f"decent_blocks_rank_{self.engine.global_rank}.pt")

    def close(self) -> None:
        """Release the process group after the last step. This call is optional and collective."""
        self.transport.close()


def check_blocks(settings: dict[str, Any], options: Any, stage: int) -> None:
    """Raise `ConfigError` for errors in `decent_opt_blocks` that one rank can detect without communication."""
    if not isinstance(options, dict):
        raise ConfigError(f"decent_opt_blocks must be a mapping of options, got {options!r}.")
    for name, value in options.items():
        if name not in OPTIONS:
            raise ConfigError(unknown(name, value, OPTIONS))
    if stage:
        raise ConfigError(
            f"The ZeRO stage must be 0 with decent_opt_blocks, got stage {stage}, which reduces gradients itself."
        )
    if "decent_opt" in settings:
        raise ConfigError(
            "The DeepSpeed config must have either decent_opt_blocks or decent_opt, got both. Remove one of them."
        )
    steps = options.get("warmup_steps", 0)
    if isinstance(steps, bool) or not isinstance(steps, int) or steps < 0:
        raise ConfigError(f"warmup_steps must be a non-negative integer, got {steps!r}.")
