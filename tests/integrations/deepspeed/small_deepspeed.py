"""A small model under the real DeepSpeed on CPU ranks, with gradients that differ between them."""

from __future__ import annotations

import functools
import multiprocessing
import os
from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import asdict, dataclass
from typing import Any

import torch
from torch import Tensor, nn

from tests.integrations.hugging_face.environment import launched

PERIOD = 2
LR, MOMENTUM = 0.05, 0.9
DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}


@dataclass(frozen=True)
class Cell:
    """One combination of what DeepSpeed and our block can be asked for."""

    stage: int = 0
    dtype: str = "fp32"
    algorithm: str = "pd"
    groups: int = 1
    accumulation: int = 1

    def __str__(self) -> str:
        return "-".join(str(value) for value in asdict(self).values())


def net() -> nn.Sequential:
    """119 parameters in odd pieces, so that shards are padded; all different, and none is rounded by bfloat16."""
    model = nn.Sequential(nn.Linear(6, 13), nn.Tanh(), nn.Linear(13, 2))
    numel = sum(p.numel() for p in model.parameters())
    values = (2 * torch.randperm(numel, generator=torch.Generator().manual_seed(0)) - numel) / 256
    for parameter, part in zip(model.parameters(), values.split([p.numel() for p in model.parameters()]), strict=True):
        parameter.data = part.view(parameter.shape).clone()
    return model


def loss(model: Any, rank: int, micro_step: int, dtype: torch.dtype = torch.float32) -> Tensor:
    generator = torch.Generator().manual_seed(1000 * rank + micro_step)
    x, y = torch.randn(5, 6, generator=generator), torch.randn(5, 2, generator=generator)
    return (model(x.to(dtype)) - y.to(dtype)).square().mean()


def sgd(model: nn.Module, groups: int = 1) -> torch.optim.Optimizer:
    parameters = list(model.parameters())
    if groups == 1:
        return torch.optim.SGD(parameters, lr=LR, momentum=MOMENTUM)
    cut = [{"params": parameters[:3]}, {"params": parameters[3:], "lr": LR / 2}]
    return torch.optim.SGD(cut, lr=LR, momentum=MOMENTUM)


def settings(cell: Cell, block: dict[str, Any] | None = None, **more: Any) -> dict[str, Any]:
    """DeepSpeed's settings of a cell, with our block if there is one."""
    found: dict[str, Any] = {
        "train_micro_batch_size_per_gpu": 5,
        "gradient_accumulation_steps": cell.accumulation,
        "zero_optimization": {"stage": cell.stage},
        "zero_allow_untested_optimizer": True,
        "bf16": {"enabled": cell.dtype == "bf16"},
        "fp16": {"enabled": cell.dtype == "fp16", "initial_scale_power": 8, "hysteresis": 1},
        "gradient_clipping": 0.0,  # 1.0 by default
        "steps_per_print": 10**9,
        **more,
    }
    return found if block is None else {**found, "decent_opt": block}


def block_of(cell: Cell, **more: Any) -> dict[str, Any]:
    """Our block of a cell: with ZeRO in groups of two."""
    found: dict[str, Any] = {"algorithm": "pd", "period": PERIOD, "timeout": 60, **more}
    if cell.stage:
        found.setdefault("shard_group_size", 2)
    if cell.algorithm == "cpd":
        found |= {"algorithm": "cpd-paper", "compressor": "sign", "order": "fresh"}
    return found


@functools.cache
def serialize_gathers() -> None:
    """Make gloo finish all-gathers in order, as NCCL does. DeepSpeed 0.18 waits only for the last one of a series."""
    import deepspeed

    def waiting(gather: Any) -> Any:
        def gather_and_wait(*args: Any, **kwargs: Any) -> Any:
            if (handle := gather(*args, **kwargs)) is not None:
                handle.wait()
            return handle

        return gather_and_wait

    if deepspeed.__version__.startswith("0.18."):
        deepspeed.comm.all_gather = waiting(deepspeed.comm.all_gather)
        deepspeed.comm.all_gather_into_tensor = waiting(deepspeed.comm.all_gather_into_tensor)


def ready() -> None:
    """Forget the groups of the engine before, and of another world, which DeepSpeed keeps in globals.

    Also how many modules and parameters were ever sharded: ZeRO 3 numbers them, and compares the numbers of all ranks,
    which have not all taken part in the same tests.

    And build nothing in C++: that takes minutes, and nothing here uses it.
    """
    import deepspeed
    from deepspeed.comm import comm
    from deepspeed.module_inject.layers import set_autotp_mode
    from deepspeed.runtime.sequence_parallel import parallel_state_sp
    from deepspeed.runtime.zero.parameter_offload import DeepSpeedZeRoOffload
    from deepspeed.runtime.zero.partition_parameters import Init
    from deepspeed.utils import groups

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
    # As under torchrun. With the pool's own method, each worker of DeepSpeed's data loader would import torch again.
    multiprocessing.set_start_method("fork", force=True)
    serialize_gathers()
    comm.cdb = groups._WORLD_GROUP = groups.mpu = None
    groups._ZERO_PARAM_INTRA_PARALLEL_GROUP = None
    groups.mesh_device = None
    for name, value in vars(groups).items():
        if name.startswith("_EXPERT_"):
            value.clear()
    for name in ("_TENSOR_MODEL_PARALLEL_GROUP", "_MODEL_PARALLEL_GROUP", "_DATA_PARALLEL_GROUP"):
        setattr(groups, name, None)
    set_autotp_mode(training=False)
    parallel_state_sp._SEQUENCE_PARALLEL_GROUP = None
    parallel_state_sp._SEQUENCE_DATA_PARALLEL_GROUP = None
    Init.param_id = 0
    # ZeRO-3 leaves its own `linear` behind, which yields gradients in another order. ZeRO-2 needs one on all ranks.
    nn.functional.linear = getattr(Init, "linear_bk", nn.functional.linear)
    (modules,) = DeepSpeedZeRoOffload._register_deepspeed_module.__defaults__
    modules[0] = 0


def engine_of(cell: Cell, config: dict[str, Any], model: nn.Module | None = None, client: bool = True) -> Any:
    """An engine made by our `initialize`; `client`: with an optimizer of ours, else the one that is in `config`."""
    from deepspeed.accelerator import get_accelerator

    from decent_opt.integrations.deepspeed import initialize

    ready()
    if cell.dtype == "fp16":
        get_accelerator().is_fp16_supported = lambda: True  # it says so of new CPUs only, but all can
    model = net() if model is None else model
    chosen = {"optimizer": sgd(model, cell.groups)} if client else {"model_parameters": list(model.parameters())}
    if "optimizer" in config:  # DeepSpeed 0.18 removes "torch_adam" from it, and would compile Adam the next time.
        config = config | {"optimizer": deepcopy(config["optimizer"])}
    return initialize(model=model, config=config, **chosen)[0]


def train(engine: Any, cell: Cell, rank: int, steps: range) -> Iterator[int]:
    """Optimizer steps, of `accumulation` micro-batches each; yields after every one."""
    for step in steps:
        for micro in range(cell.accumulation):
            engine.backward(loss(engine, rank, step * cell.accumulation + micro, DTYPES[cell.dtype]))
            engine.step()
        yield step


def masters(engine: Any) -> Tensor:
    """What this rank's optimizer steps, flat."""
    return torch.cat([p.detach().reshape(-1) for g in engine.decent.carrier.param_groups for p in g["params"]])


def weights(engine: Any) -> Tensor:
    """The whole model as it computes, flat; collective inside a shard group."""
    import deepspeed

    parameters = list(engine.module.parameters())
    with deepspeed.zero.GatheredParameters(parameters, enabled=engine.zero_optimization_stage() == 3):
        return torch.cat([p.detach().float().reshape(-1) for p in parameters])


@contextmanager
def launched_for_deepspeed() -> Iterator[None]:
    """Make Accelerate use DeepSpeed on CPUs, which it does only if gloo is named."""
    from accelerate import PartialState

    ready()
    with launched():
        os.environ |= {"ACCELERATE_USE_CPU": "false", "ACCELERATE_USE_DEEPSPEED": "true"}
        try:
            PartialState(backend="gloo")
            yield
        finally:
            os.environ.pop("ACCELERATE_USE_DEEPSPEED", None)
