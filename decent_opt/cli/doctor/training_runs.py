"""The model and the training loop that `decent-opt doctor --gpu` runs with and without decent-opt.

Nothing in a run reads from the GPU before its end, because synchronizing could hide a race between streams.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from decent_opt.config import DecentConfig
from decent_opt.integrations.ddp import decentralize
from decent_opt.native import gpu
from decent_opt.optim import Decentralized

STEPS = 28  # enough to go beyond the first steps, which check the weight cache at every all-gather
MICRO_BATCHES = 2  # so that gradients are held
WIDTH = 128
BATCH_SIZE = 32
_LAYERS = 3

MakeOptimizer = Callable[[Iterable[Tensor]], torch.optim.Optimizer]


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


class Model(nn.Module):
    """A network whose forward pass returns and records its loss at reproducing its input."""

    def __init__(self, device: torch.device) -> None:
        super().__init__()
        weights = gpu.random(_LAYERS * WIDTH, WIDTH, device) / (2 * WIDTH**0.5)
        layers = [_Layer(weight) for weight in weights.split(WIDTH)]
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


def sgd(parameters: Iterable[Tensor]) -> torch.optim.Optimizer:
    """Return SGD, which unlike Adam reveals gradients of the wrong scale."""
    return torch.optim.SGD(parameters, lr=0.5, momentum=0.5)


def adamw(parameters: Iterable[Tensor]) -> torch.optim.Optimizer:
    """Return AdamW, whose local steps `cpd` scales."""
    return torch.optim.AdamW(parameters, lr=1e-3)


def train_ddp(device: torch.device, config: DecentConfig | None, make_optimizer: MakeOptimizer) -> Run:
    """Train with DDP in float32, and with decent-opt unless `config` is None. Collective."""
    model = Model(device)
    wrapped = DistributedDataParallel(model)
    optimizer = make_optimizer(model.parameters())
    if config is not None:
        optimizer = decentralize(wrapped, optimizer, config=config)
    return model.result(train(wrapped, optimizer, batches(device, torch.float32)))


def train(model: nn.Module, optimizer: torch.optim.Optimizer, data: Tensor) -> int:
    """Take one step per batch, and return the bytes that decent-opt has sent. Collective."""
    for batch in data:
        for inputs in batch:
            (model(inputs) / len(batch)).backward()
        optimizer.step()
        optimizer.zero_grad()
    if not isinstance(optimizer, Decentralized):
        return 0
    optimizer.close()
    return optimizer.monitor.bytes_sent


def batches(device: torch.device, dtype: torch.dtype) -> Tensor:
    """Return this rank's inputs, with shape (steps, micro-batches, samples, features)."""
    generator = torch.Generator().manual_seed(1 + dist.get_rank())
    inputs = torch.randn(STEPS, MICRO_BATCHES, BATCH_SIZE, WIDTH, generator=generator)
    # Each half of the ranks lacks half of the features. With equal data, they would learn alike without any exchange.
    inputs.chunk(2, dim=-1)[2 * dist.get_rank() // dist.get_world_size()].zero_()
    return inputs.to(device, dtype)


class _Layer(nn.Module):
    """A residual layer that records the weights with which it computes."""

    def __init__(self, weight: Tensor) -> None:
        super().__init__()
        self.weight = nn.Parameter(weight.clone())
        self.seen: list[Tensor] = []

    def forward(self, inputs: Tensor) -> Tensor:
        self.seen.append(self.weight.detach().flatten().clone())
        return inputs + torch.tanh(nn.functional.linear(inputs, self.weight))
