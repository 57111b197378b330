"""A Trainer callback that writes a rank's times, bytes, memory and losses to ./rank<number>.json.

It also slows the network down as ./slowdown.json says, so that one run is timed at two bandwidths.
"""

from __future__ import annotations

import gc
import json
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn
from transformers import TrainerCallback, TrainerState, TrainingArguments

from benchmarks.cluster import Cluster, sent_by_this_host
from benchmarks.sft.ring import RingTraffic
from decent_opt.allreduce.sharded.all_gather import CachedAllGather
from decent_opt.allreduce.sharded.fast_path import STRICT_STEPS
from decent_opt.collectives.memory import pools
from decent_opt.sparse.method import Sparse

MEMORY_STEP = 2  # The cache and the optimizer's state exist by then, and no job times this step.


class Measurements(TrainerCallback):
    """Reads the counters at the end of each step, and the memory in `MEMORY_STEP`."""

    def __init__(self, ring: RingTraffic) -> None:
        self._ring = ring
        self._slowdown = json.loads(Path("slowdown.json").read_text("utf-8"))
        self._all_gathers: list[CachedAllGather] = []
        self._sparse: list[Sparse] = []
        self._counters: list[dict[str, float]] = []
        self._results: dict[str, Any] = {}

    def on_optimizer_step(self, args: Any, state: TrainerState, control: Any, model: nn.Module, **kwargs: Any) -> None:
        if state.global_step + 1 != MEMORY_STEP:
            return
        self._all_gathers = [value for value in gc.get_objects() if type(value) is CachedAllGather]
        self._sparse = [value for value in gc.get_objects() if type(value) is Sparse]
        trained = [param for param in model.parameters() if param.requires_grad]
        cache = sum(pool.nbytes for pool in pools)
        self._results["trained"] = sum(getattr(param, "ds_numel", param.numel()) for param in trained)
        self._results["memory"] = _tensor_bytes(trained) - cache
        self._results["cache"] = cache

    def on_step_end(self, args: Any, state: TrainerState, control: Any, **kwargs: Any) -> None:
        if state.is_world_process_zero and state.global_step == self._slowdown["after_step"]:
            Cluster(**self._slowdown["cluster"]).apply_rate()
        paths = [all_gather.fast_path for all_gather in self._all_gathers]
        counters = {
            "seconds": time.perf_counter(),
            "sent": sent_by_this_host(),
            "ring": self._ring.nbytes,
            "weights": sum(all_gather.sent_bytes for all_gather in self._all_gathers),
            "slices": max((sparse.period for sparse in self._sparse), default=1),
            "is_strict": any(path.has_edits or path.updates < STRICT_STEPS for path in paths),
        }
        self._counters.append(counters)

    def on_train_end(self, args: TrainingArguments, state: TrainerState, control: Any, **kwargs: Any) -> None:
        self._results["counters"] = self._counters
        self._results["losses"] = [entry["loss"] for entry in state.log_history if "loss" in entry]
        self._results["eval_losses"] = [entry["eval_loss"] for entry in state.log_history if "eval_loss" in entry]
        Path(f"rank{args.process_index}.json").write_text(json.dumps(self._results), "utf-8")


def _tensor_bytes(trained: list[nn.Parameter]) -> int:
    """Return the memory of all tensors in this process. Views and DTensors add nothing to that of their storage."""
    gc.collect()
    gradients = [param.grad for param in trained]  # Until it is accessed, a gradient may have no Python object.
    tensors = [value for value in (*gradients, *gc.get_objects()) if type(value) in (torch.Tensor, nn.Parameter)]
    storages = [tensor.untyped_storage() for tensor in tensors if tensor.is_cpu]
    return sum({storage.data_ptr(): storage.nbytes() for storage in storages}.values())
