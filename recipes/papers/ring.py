"""Train an image classifier with PD-SGDM, CPD-SGDM and their baselines, on eight workers that run as threads.

Every method is the package's own optimizer with different options, so the experiment measures the code that users run.
All methods use the same number of steps, learning rates and batches.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from decent_opt import PDSGDM
from decent_opt.recipes.support.labelled import FASHION, Labelled, load_images
from decent_opt.testing import run_ranks, seeded

CONVOLUTIONAL, RESIDUAL = "small convolutional net", "small residual net"


def make(name: str, shape: Sequence[int], classes: int) -> nn.Module:
    """Create a network for images of shape (channels, height, width): 4 x 4 patches, then 3 x 3 convolutions."""
    channels, height, width = shape
    patches = nn.Conv2d(channels, 16, 4, stride=4)
    classifier = [nn.ReLU(), nn.Flatten(), nn.Linear(16 * (height // 4) * (width // 4), classes)]
    if name == CONVOLUTIONAL:
        return nn.Sequential(patches, nn.ReLU(), nn.Conv2d(16, 16, 3, padding=1), *classifier)
    return nn.Sequential(patches, Residual(16), *classifier)


class Residual(nn.Module):
    """A residual block, x + conv(relu(conv(norm(x)))). The norm is per image, so workers share no statistics."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        first, second = (nn.Conv2d(channels, channels, 3, padding=1) for _ in range(2))
        self.inside = nn.Sequential(nn.GroupNorm(1, channels), first, nn.ReLU(), second)

    def forward(self, x: Tensor) -> Tensor:
        """Return x + inside(x)."""
        return x + self.inside(x)


# -- training ----------------------------------------------------------------------------------------------------------

WORKERS = 8
PERIODS = (4, 8, 16)
ALL_REDUCE, ALONE = "all-reduce", "one worker alone"
# The paper's order mixes copies that are one round old, which costs 0.5 to 0.8 points of accuracy in such a short run.
SIGNS = {"algorithm": "cpd-paper", "compressor": "sign", "order": "fresh", "gamma": 0.8}
METHODS: dict[str, dict[str, Any]] = {
    ALL_REDUCE: {},  # averages the gradients at every step
    ALONE: {},
    "local SGD, p=16": {"period": 16, "global_every": 1},  # each round averages exactly
    **{f"PD-SGDM, p={p}": {"period": p, "topology": "ring"} for p in PERIODS},
    **{f"CPD-SGDM fresh, p={p}": {"period": p, "topology": "ring", **SIGNS} for p in PERIODS},
}
LARGEST_LR = {CONVOLUTIONAL: 0.05, RESIDUAL: 0.03}  # with 0.05 a residual net's local steps may diverge
SAMPLE = 2000  # test images per point of the curve; the last point uses all of them


@lru_cache(maxsize=1)
def images() -> tuple[Labelled, Labelled]:
    """Return the training and test images."""
    return load_images()


def data_name() -> str:
    """Return the dataset's name for tables and plots."""
    return "Fashion-MNIST" if FASHION.is_dir() else "digits of scikit-learn"


def train(method: str, net: str, data: str, seed: int, steps: int) -> dict[str, Any]:
    """Train with one method.

    Args:
        method: A key of `METHODS`.
        net: `CONVOLUTIONAL` or `RESIDUAL`.
        data: The dataset's name. It only identifies the run, so that results for different datasets are kept apart.
        seed: The seed of the network and the batches.
        steps: The number of steps per worker.

    Returns:
        The averaged model's final test loss and accuracy, the MB that a worker has sent, and a curve of these values.
    """
    images()  # load once, before the threads start
    workers = 1 if method == ALONE else WORKERS
    curve = run_ranks(work, workers, "loopback", (method, net, seed, steps), timeout=3600)[0]
    return {**curve[-1], "curve": curve}


def work(rank: int, method: str, net: str, seed: int, steps: int) -> list[dict[str, float]]:
    """Train on one worker. Rank 0 returns the curve."""
    train_set, test_set = images()
    shard = train_set.shard(rank, WORKERS)
    with seeded(seed):
        model = make(net, train_set.inputs.shape[1:], len(train_set.names))
    warmup = steps if method == ALL_REDUCE else 0  # steps in which gradients are averaged, as DDP does
    optimizer = PDSGDM(model.parameters(), LARGEST_LR[net], model=model, warmup_steps=warmup, **METHODS[method])
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: rise_and_fall(step / steps))
    draws = torch.Generator().manual_seed(1000 * seed + rank)
    curve = []
    for step in range(1, steps + 1):
        batch = shard[torch.randint(len(shard), (16,), generator=draws)]
        cross_entropy(model(batch.inputs), batch.labels).backward()
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        if step % max(1, steps // 16) == 0 or step == steps:
            with optimizer.averaged():
                if rank == 0:
                    loss, accuracy = evaluate(model, test_set, None if step == steps else SAMPLE)
                    sent = optimizer.monitor.bytes_sent / 1e6
                    curve.append({"step": step, "loss": loss, "accuracy": accuracy, "MB sent": sent})
    return curve


def rise_and_fall(done: float) -> float:
    """Return the factor on the peak learning rate: a linear warm-up over 5% of the steps, then cosine decay to 0."""
    return min(0.05 + 20 * done, (1 + math.cos(math.pi * done)) / 2)


@torch.no_grad()
def evaluate(model: torch.nn.Module, test_set: Labelled, count: int | None) -> tuple[float, float]:
    """Return the loss and the accuracy on the first `count` images, or on all if it is None."""
    scores = torch.cat([model(part) for part in test_set.inputs[:count].split(500)])
    labels = test_set.labels[:count]
    return float(cross_entropy(scores, labels)), float((scores.argmax(dim=1) == labels).double().mean())
