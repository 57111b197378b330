"""The reference for `algorithm="blocks"`: SGD in the simulators of the paper, with the draws of the real run."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from decent_opt.simulation.blocks import ISGD, ErrorFeedback, Mask
from decent_opt.simulation.control_variates import ISEGA, Prox
from decent_opt.sparsification import BlockSampler


def mask_of(sampler: BlockSampler, dimension: int) -> Mask:
    """Return a sampler's draws as float64 masks. The exact tau is `sampler.kept / sampler.blocks.count`."""

    def mask(worker: int, step: int) -> Tensor:
        chosen = sampler.chosen(step, worker)
        row = torch.zeros(dimension, dtype=torch.float64)
        sampler.blocks.add_(row, chosen, torch.ones(sampler.blocks.room(chosen), dtype=torch.float64))
        return row

    return mask


def l1_prox(weight: float) -> Prox:
    """Return the proximal operator of R = weight ||x||_1, which is soft thresholding."""
    return lambda y, lr: y.sign() * (y.abs() - lr * weight).clamp(min=0)


def simulate(model: nn.Module, loss_of, workers, steps, lr, tau=None, estimator="error_feedback", split=None) -> Tensor:
    """Return the final weights.

    Args:
        loss_of: Maps a worker and a step, counted from 0, to the model's loss.
        split: Maps a parameter to the parts that the ranks of a host send.
    """
    parameters = list(model.parameters())
    sizes = [(i, part.numel()) for i, p in enumerate(parameters) for part in (split(p) if split else [p])]
    samplers = [(BlockSampler.over(size, tau or 1 / workers, tensor=i), size) for i, size in sizes if size]
    scale = torch.cat([torch.full((size,), sampler.scale) for sampler, size in samplers])

    def mask(worker: int, step: int) -> Tensor:
        return torch.cat([mask_of(sampler, size)(worker, step) for sampler, size in samplers])

    def gradients(x: Tensor, step: int) -> Tensor:
        nn.utils.vector_to_parameters(x, parameters)
        rows = [torch.autograd.grad(loss_of(worker, step - 1), parameters) for worker in range(workers)]
        return torch.stack([nn.utils.parameters_to_vector(row) for row in rows])

    arguments = nn.utils.parameters_to_vector(parameters).detach(), gradients, workers, mask
    simulator = {
        "error_feedback": ErrorFeedback(*arguments, lr=lr),
        "unbiased": ISGD(*arguments, lr=lr * scale),
        "control_variate": ISEGA(*arguments, tau=1 / scale, lr=lr),
    }[estimator]
    for _ in range(steps):
        simulator.step()
    return simulator.x


def in_halves(parameter: Tensor) -> tuple[Tensor, ...]:
    """Split a parameter as a host with two DDP ranks does."""
    return parameter.flatten().tensor_split(2)


def assert_matches(found: Tensor, expected: Tensor) -> None:
    torch.testing.assert_close(found, expected, rtol=0, atol=2e-6)  # Only the order of float32 sums differs.
