"""Make the ranks of a program take their GPU code paths on CPUs, and record how each rank's model is sharded.

Nothing is imported ahead of time, so that the program and the launcher see their usual order of imports.
"""

import json
import os
import runpy
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[3]


def pretend_multi_gpu(state: Any) -> None:
    state.PartialState._prepare_backend = lambda *args, **kwargs: ("gloo", state.DistributedType.MULTI_GPU)


def pretend_bf16(training_args: Any) -> None:
    training_args.is_torch_bf16_gpu_available = lambda: True


def skip_compilation(deepspeed: Any) -> None:
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # It would compile for minutes.


def record_shards(callbacks: Any) -> None:
    on_train_begin = callbacks.CallbackHandler.on_train_begin

    def record(self: Any, *args: Any, **kwargs: Any) -> Any:
        weight = self.model.get_input_embeddings().weight
        sizes = {"whole": weight.ds_numel, "local": weight.ds_tensor.numel()}
        Path(os.environ["SHARD_RECORDS"], f"rank{os.environ['RANK']}.json").write_text(json.dumps(sizes))
        return on_train_begin(self, *args, **kwargs)

    callbacks.CallbackHandler.on_train_begin = record


if __name__ == "sitecustomize" and "LOCAL_RANK" in os.environ:
    os.environ.update(ACCELERATE_USE_CPU="false", ACCELERATE_TORCH_DEVICE="cpu", DS_ACCELERATOR="cpu")
    # Loaded by its path, because importing it from the package would import torch.
    after_import = runpy.run_path(str(ROOT / "decent_opt/_patching.py"))["after_import"]
    after_import("accelerate.state", pretend_multi_gpu)
    after_import("transformers.training_args", pretend_bf16)
    after_import("transformers.trainer_callback", record_shards)
    after_import("deepspeed", skip_compilation)
