"""Make a program take its GPU code paths on CPUs, and record the steps that its Trainer logs.

Nothing is imported ahead of time, so that the program and the launcher see their usual order of imports.
"""

import os
import runpy
from contextlib import nullcontext
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[3]


def pretend_multi_gpu(state: Any) -> None:
    state.PartialState._prepare_backend = lambda *args, **kwargs: ("gloo", state.DistributedType.MULTI_GPU)


def pretend_bf16(training_args: Any) -> None:
    training_args.is_torch_bf16_gpu_available = lambda: True


def allow_sync_in_accelerate(dataclasses: Any) -> None:
    dataclasses.get_torch_accelerator_backend = lambda: ("cpu:0", None)  # `sync_module_states` rejects "cpu".


def allow_sync_in_fsdp1(init_utils: Any) -> None:
    init_utils._check_module_states_for_sync_module_states = lambda states: None


def skip_offloading_in_fsdp1(flat_param: Any) -> None:
    # For a full state dict, it moves the weights to the CPU and frees the original, which here is the same memory.
    flat_param.FlatParamHandle.to_cpu = lambda handle: nullcontext()


def allow_deepspeed_in_lightning(strategy: Any) -> None:
    import torch

    strategy.DeepSpeedStrategy.root_device = torch.device("cpu", 0)  # DeepSpeed needs an index.
    strategy.CUDAAccelerator = object
    strategy._validate_device_index_selection = lambda devices: None


def skip_compilation(deepspeed: Any) -> None:
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # It would compile for minutes.


def record_logs(callbacks: Any) -> None:
    from step_records import record_step

    on_log = callbacks.CallbackHandler.on_log

    def record(self: Any, args: Any, state: Any, control: Any, logs: dict[str, float], **kwargs: Any) -> Any:
        if "loss" in logs:
            record_step(self.model, logs["loss"])
        return on_log(self, args, state, control, logs, **kwargs)

    callbacks.CallbackHandler.on_log = record


if __name__ == "sitecustomize":
    os.environ["DS_ACCELERATOR"] = "cpu"
    # Loaded by its path, because importing it from the package would import torch.
    after_import = runpy.run_path(str(ROOT / "decent_opt/_patching.py"))["after_import"]
    after_import("transformers.training_args", pretend_bf16)
    after_import("lightning.pytorch.strategies.deepspeed", allow_deepspeed_in_lightning)
    after_import("deepspeed", skip_compilation)
    if "LOCAL_RANK" in os.environ:
        os.environ.update(ACCELERATE_USE_CPU="false", ACCELERATE_TORCH_DEVICE="cpu")
        after_import("accelerate.state", pretend_multi_gpu)
        after_import("accelerate.utils.dataclasses", allow_sync_in_accelerate)
        after_import("torch.distributed.fsdp._init_utils", allow_sync_in_fsdp1)
        after_import("torch.distributed.fsdp._flat_param", skip_offloading_in_fsdp1)
        after_import("transformers.trainer_callback", record_logs)
