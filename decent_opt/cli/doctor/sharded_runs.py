"""The sharded training runs that `decent-opt doctor --gpu` compares: FSDP2 and ZeRO-3, with and without decent-opt.

Nothing in a run reads from the GPU before its end, because synchronizing could hide a race between streams.
"""

from __future__ import annotations

import sys
import warnings
from contextlib import redirect_stdout
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

from decent_opt.config import DecentConfig
from decent_opt.integrations._internal.distributed import raise_on_all_ranks
from decent_opt.integrations.deepspeed import attach, init_distributed
from decent_opt.integrations.fsdp import quantize_all_reduce
from decent_opt.native import gpu

STEPS = 28  # enough to go beyond the first steps, which check the weight cache at every all-gather
MICRO_BATCHES = 2  # so that gradients are held
_LAYERS = 3
_WIDTH = 128
_BATCH_SIZE = 32
_LEARNING_RATE = 1.0  # of SGD, which unlike Adam reveals gradients of the wrong scale


class Run(NamedTuple):
    """What one rank has seen during training.

    Attributes:
        losses: The loss of each forward pass.
        weights: The gathered weights of each forward pass, with shape (passes, parameters).
        bytes_sent: The bytes that decent-opt has sent to other hosts.
    """

    losses: list[float]
    weights: Tensor
    bytes_sent: int


def train_fsdp(device: torch.device, config: DecentConfig | None) -> Run:
    """Train with FSDP2 over all ranks, and with decent-opt unless `config` is None. Collective."""
    model = _Model(device)
    mesh = init_device_mesh(device.type, (dist.get_world_size(),))
    for module in (*model.layers, model):
        fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16))
    allreduce = None if config is None else quantize_all_reduce(model, config=config)
    optimizer = torch.optim.SGD(model.parameters(), lr=_LEARNING_RATE)
    for batch in _batches(device):
        for inputs in batch:
            (model(inputs) / MICRO_BATCHES).backward()
        optimizer.step()
        optimizer.zero_grad()
    if allreduce is None:
        return model.result(0)
    allreduce.close()
    return model.result(allreduce.monitor.bytes_sent)


def train_zero3(device: torch.device, config: DecentConfig | None) -> Run:
    """Train with ZeRO-3 over all ranks, and with decent-opt unless `config` is None. Collective."""
    model = _Model(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=_LEARNING_RATE)
    # As in a large model, every pass gathers each layer, and the backward pass reduces several buckets.
    zero = {
        "stage": 3,
        "stage3_param_persistence_threshold": 0,
        "stage3_max_reuse_distance": 0,
        "stage3_prefetch_bucket_size": _WIDTH**2,
        "reduce_bucket_size": 2 * _WIDTH**2,
    }
    settings = {
        "train_micro_batch_size_per_gpu": _BATCH_SIZE,
        "gradient_accumulation_steps": MICRO_BATCHES,
        "gradient_clipping": 0.0,
        "bf16": {"enabled": True},
        "zero_optimization": zero,
        "zero_allow_untested_optimizer": True,
    }
    # DeepSpeed's log does not belong in the report, nor does torch's deprecation warning for each of its collectives.
    with redirect_stdout(sys.stderr), warnings.catch_warnings():
        with raise_on_all_ranks():
            import deepspeed
        warnings.simplefilter("ignore", FutureWarning)
        init_distributed()
        engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=settings)
        attach(engine, config)
        for inputs in _batches(device).flatten(0, 1):
            engine.backward(engine(inputs))
            engine.step()
            # DeepSpeed's all-gather stream does not wait for the optimizer, and could gather stale weights. Its
            # throughput timer hides that by synchronizing, but only from the second step on.
            if device.type == "cuda" and engine.micro_steps == MICRO_BATCHES:
                torch.cuda.synchronize(device)
        result = model.result(0 if config is None else engine.decent.monitor.bytes_sent)
        engine.destroy()
    return result


class _Layer(nn.Module):
    """A residual layer that records the weights with which it computes."""

    def __init__(self, weight: Tensor) -> None:
        super().__init__()
        self.weight = nn.Parameter(weight.clone())
        self.seen: list[Tensor] = []

    def forward(self, inputs: Tensor) -> Tensor:
        self.seen.append(self.weight.detach().flatten().clone())
        return inputs + torch.tanh(nn.functional.linear(inputs, self.weight))


class _Model(nn.Module):
    """A network whose forward pass returns and records its loss at reproducing its input."""

    def __init__(self, device: torch.device) -> None:
        super().__init__()
        weights = gpu.random(_LAYERS * _WIDTH, _WIDTH, device) / (2 * _WIDTH**0.5)
        layers = [_Layer(weight) for weight in weights.split(_WIDTH)]
        self.layers = nn.Sequential(*layers)
        self.seen = [layer.seen for layer in layers]
        self.losses: list[Tensor] = []

    def forward(self, inputs: Tensor) -> Tensor:
        loss = nn.functional.mse_loss(self.layers(inputs).float(), inputs.float())
        self.losses.append(loss.detach().clone())
        return loss

    def result(self, bytes_sent: int) -> Run:
        """Copy the records to host memory."""
        weights = torch.cat([torch.stack(seen) for seen in self.seen], dim=1)
        return Run(torch.stack(self.losses).tolist(), weights.cpu().float(), bytes_sent)


def _batches(device: torch.device) -> Tensor:
    generator = torch.Generator().manual_seed(1 + dist.get_rank())
    return torch.randn(STEPS, MICRO_BATCHES, _BATCH_SIZE, _WIDTH, generator=generator).to(device, torch.bfloat16)
