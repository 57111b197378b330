"""The program of one rank: it runs `train.py` on the CPU and measures it, alike with and without decent-opt."""

from __future__ import annotations

import os
import runpy
import warnings

import torch
from torch import Tensor

from benchmarks.sft.ring import RingTraffic


def take_gpu_code_paths() -> None:
    """Make the frameworks shard as they do on GPUs. On CPUs, Accelerate would fall back to DDP."""
    os.environ.update(ACCELERATE_USE_CPU="false", ACCELERATE_TORCH_DEVICE="cpu", DS_ACCELERATOR="cpu")
    import deepspeed
    from accelerate import DistributedType, PartialState
    from transformers import training_args

    PartialState._prepare_backend = lambda *args, **kwargs: ("gloo", DistributedType.MULTI_GPU)
    training_args.is_torch_bf16_gpu_available = lambda: True
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # It would compile for minutes.


def multiply(left: Tensor, right: Tensor) -> Tensor:
    """Multiply bf16 matrices with float32 sums, as GPUs do. torch's kernel is very slow without bf16 instructions."""
    dtype = torch.float32 if left.dtype == torch.bfloat16 else left.dtype
    # With `out`, this is another operator than the one that is replaced.
    product = torch.mm(left.to(dtype), right.to(dtype), out=left.new_empty(0, dtype=dtype))
    return product.to(left.dtype)


def main() -> None:
    ring = RingTraffic()  # First, because DeepSpeed keeps references to the collectives.
    take_gpu_code_paths()
    operators = torch.library.Library("aten", "IMPL")
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch warns that a kernel is replaced.
        operators.impl("mm", multiply, "CPU")

    from transformers.trainer import DEFAULT_CALLBACKS

    from benchmarks.sft.measurements import Measurements

    DEFAULT_CALLBACKS.append(Measurements(ring))
    runpy.run_module("benchmarks.sft.train", run_name="__main__")


if __name__ == "__main__":
    main()
