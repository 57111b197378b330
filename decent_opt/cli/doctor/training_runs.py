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

from decent_opt import checkpoint
from decent_opt.config import DecentConfig
from decent_opt.integrations.ddp import decentralize
from decent_opt.native import gpu
from decent_opt.optim import Decentralized

STEPS = 28  # enough to go beyond the first steps, which check the weight cache at every all-gather
SAVED_STEP = 6  # `cpd` has chosen its period by then
RESUMED_STEPS = 3  # After these, a resumed `cpd` measures the link again.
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


class Training(NamedTuple):
    """A model that is ready to train. `wrapped` is the module to call."""

    model: Model
    wrapped: nn.Module
    optimizer: torch.optim.Optimizer
    data: Tensor

    def run(self, steps: slice = slice(None)) -> Run:
        """Take these steps, which are the last, and return the results of all. Collective."""
        self.take(steps)
        if not isinstance(self.optimizer, Decentralized):
            return self.model.result(0)
        self.optimizer.close()
        return self.model.result(self.optimizer.monitor.bytes_sent)

    def take(self, steps: slice) -> None:
        """Take these steps. Collective."""
        for batch in self.data[steps]:
            for inputs in batch:
                (self.wrapped(inputs) / len(batch)).backward()
            self.optimizer.step()
            self.optimizer.zero_grad()


def sgd(parameters: Iterable[Tensor]) -> torch.optim.Optimizer:
    """Return SGD, which unlike Adam reveals gradients of the wrong scale."""
    return torch.optim.SGD(parameters, lr=0.5, momentum=0.5)


def adamw(parameters: Iterable[Tensor]) -> torch.optim.Optimizer:
    """Return AdamW, whose local steps `cpd` scales."""
    return torch.optim.AdamW(parameters, lr=1e-3)


def prepare_ddp(device: torch.device, config: DecentConfig | None, make_optimizer: MakeOptimizer) -> Training:
    """Set up DDP in float32, with decent-opt unless `config` is None. Collective."""
    model = Model(device)
    wrapped = DistributedDataParallel(model)
    optimizer = make_optimizer(model.parameters())
    if config is not None:
        optimizer = decentralize(wrapped, optimizer, config=config)
    return Training(model, wrapped, optimizer, batches(device, torch.float32))


def save_and_resume(prepare: Callable[[], Training], folder: str) -> tuple[Run, Run]:
    """Return a run that saves and continues, and one that takes a few steps from the checkpoint. Collective."""
    saving = prepare()
    saving.take(slice(SAVED_STEP))
    checkpoint.save(folder, model=saving.model, optimizer=saving.optimizer)
    uninterrupted = saving.run(slice(SAVED_STEP, None))
    resuming = prepare()
    checkpoint.load(folder, model=resuming.model, optimizer=resuming.optimizer)
    return uninterrupted, resuming.run(slice(SAVED_STEP, SAVED_STEP + RESUMED_STEPS))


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
