"""Train with Horovod's optimizer, and compare `SharedCompression` with a NumPy reference."""

from __future__ import annotations

from typing import Any

import horovod.torch as hvd
import numpy as np
import torch
from torch import Tensor, nn

from decent_opt.compression import Key, Layout, make_compressor
from decent_opt.compression.blocks import EvenBlocks, draw
from decent_opt.integrations.horovod import SharedCompression
from tests.helpers.training import flat
from tests.horovod.pool import HorovodPool
from tests.integrations.ddp.small_ddp import batch, net

Worlds = dict[int, HorovodPool]
STEPS = 6
BLOCKS, ELEMENTS = "random-blocks:share=0.25,block=64,unbiased=yes", "randk:share=0.1,unbiased=yes"


def horovod_optimizer(
    model: nn.Module, compression: Any, momentum: float = 0.9, **options: Any
) -> torch.optim.Optimizer:
    base = torch.optim.SGD(model.parameters(), lr=0.1, momentum=momentum)
    named = list(model.named_parameters())
    return hvd.DistributedOptimizer(base, named, compression=compression, **options)


def shared(model: nn.Module, spec: str | None, **options: Any) -> SharedCompression:
    return SharedCompression(model.named_parameters(), spec, seed=7, **options)


def train(model: nn.Module, optimizer: torch.optim.Optimizer, rank: int, steps: range, passes: int = 1) -> None:
    dtype = next(model.parameters()).dtype
    for step in steps:
        optimizer.zero_grad()
        for i in range(passes):
            model(batch(rank, passes * step + i).to(dtype)).square().mean().backward()
        optimizer.step()


def trained(rank: int, spec: str, options: dict[str, Any], horovods: dict[str, Any], dtype: torch.dtype) -> Tensor:
    model = net().to(dtype)
    momentum = 0 if options.get("error_feedback") else 0.9
    optimizer = horovod_optimizer(model, shared(model, spec, **options), momentum, **horovods)
    train(model, optimizer, rank, range(STEPS), horovods.get("backward_passes_per_step", 1))
    return flat(model)


def masks(spec: str, shape: torch.Size, step: int, index: int) -> tuple[np.ndarray, float]:
    """Which elements all workers send (0 or 1), and d / |U|, counted in blocks where these are drawn."""
    layout, compressor, key = Layout.of(shape), make_compressor(spec), Key(7, step, -1, index)
    mask = np.zeros(layout.numel)
    if spec == BLOCKS:
        blocks = EvenBlocks.at_least(32 * 4, layout.numel, 64)
        kept = max(1, round(0.25 * blocks.count))
        for block in draw(key, blocks.count, kept).tolist():
            mask[block * blocks.length : (block + 1) * blocks.length] = 1
        return mask, blocks.count / kept
    places = torch.empty(compressor.nbytes(layout, torch.float64), dtype=torch.uint8)
    compressor.encode(torch.arange(layout.numel).double(), layout, places, key)
    mask[places.view(torch.float64).long().numpy()] = 1
    return mask, layout.numel / mask.sum()


def reference(spec: str, n: int, error_feedback: bool, passes: int, total: bool) -> np.ndarray:
    """The equations of the module in numpy, all workers in one process, momentum SGD included."""
    model = net().double()
    parameters = list(model.parameters())
    momenta = [np.zeros(p.numel()) for p in parameters]
    residuals = [[np.zeros(p.numel()) for p in parameters] for _ in range(n)]
    for step in range(STEPS):
        gradients = []
        for rank in range(n):
            model.zero_grad()
            for i in range(passes):
                model(batch(rank, passes * step + i).double()).square().mean().backward()
            gradients.append([p.grad.numpy().reshape(-1).copy() for p in parameters])  # type: ignore[union-attr]
        for index, parameter in enumerate(parameters):
            mask, scale = masks(spec, parameter.shape, step + 1, index)
            mean = np.zeros(parameter.numel())
            for rank in range(n):
                p = gradients[rank][index] + residuals[rank][index]
                q = p * mask
                if error_feedback:
                    residuals[rank][index] = p - q
                mean += q * (1 if error_feedback else scale) / (1 if total else n)
            momenta[index] = (0 if error_feedback else 0.9) * momenta[index] + mean
            with torch.no_grad():
                parameter.sub_(torch.from_numpy(0.1 * momenta[index]).view_as(parameter))
    return flat(model).numpy()


def check_matches_numpy(worlds: Worlds, n: int, spec: str, error_feedback: bool, horovods: dict[str, Any]) -> None:
    options = {"error_feedback": error_feedback}
    results = worlds[n].run(trained, spec, options, horovods, torch.float64)
    passes, total = horovods.get("backward_passes_per_step", 1), horovods.get("op") == hvd.Sum
    expected = reference(spec, n, error_feedback, passes, total=total)
    for parameters in results:
        assert torch.equal(parameters, results[0])
        assert (
            np.abs(parameters.numpy() - expected).max() < 1e-12 * np.abs(expected).max() * 100
        )  # sums in other orders


class Words(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.table, self.out = nn.Embedding(20, 3, sparse=True), nn.Linear(3, 1)
        with torch.no_grad():
            for p in self.parameters():
                p.copy_(torch.linspace(-1, 1, p.numel()).view_as(p))

    def forward(self, ids: Tensor) -> Tensor:
        return self.out(self.table(ids)).square().sum()
