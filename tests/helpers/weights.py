"""Pairs of new and old tensors, and damaged messages, for the tests of the lossless codec."""

from __future__ import annotations

import random
from collections.abc import Iterator

import torch
from torch import Tensor

BLOCK = 4096  # 16-bit elements


def stepped(numel: int, update: float = 5.6e-6, dtype: torch.dtype = torch.bfloat16) -> tuple[Tensor, Tensor]:
    """Return weights after and before a random update of this RMS. By default, 13 % of them change."""
    weights, direction = torch.randn(2, numel, generator=torch.Generator().manual_seed(0))
    return (0.02 * weights + update * direction).to(dtype), (0.02 * weights).to(dtype)


def mixed() -> tuple[Tensor, Tensor]:
    """Return bf16 blocks: typical, unchanged, never seen, all changed, with the longest field, and incomplete."""
    new, old = stepped(5 * BLOCK + 77)
    new[BLOCK : 5 * BLOCK] = old[BLOCK : 5 * BLOCK]
    old[2 * BLOCK : 3 * BLOCK] = 0
    new[3 * BLOCK : 4 * BLOCK].view(torch.int16).add_(1)
    new[5 * BLOCK - 1] *= -1
    return new, old


def random_bytes(count: int, seed: int = 0) -> Tensor:
    return torch.randint(256, (count,), dtype=torch.uint8, generator=torch.Generator().manual_seed(seed))


def shifted(tensor: Tensor, elements: int) -> Tensor:
    """Return a copy that starts this many elements after an aligned address."""
    return tensor.new_empty(elements + len(tensor))[elements:].copy_(tensor)


def same_bytes(a: Tensor, b: Tensor) -> bool:
    return torch.equal(a.view(torch.uint8).cpu(), b.view(torch.uint8).cpu())


def damaged(message: Tensor, count: int) -> Iterator[Tensor]:
    """Yield copies in which a run of bytes is cleared, set or random, often near an end, where the tables are."""
    rng = random.Random(0)
    for seed in range(count):
        copy = message.clone()
        start = rng.choice([rng.randrange(16, 20), -rng.randrange(1, 24), rng.randrange(len(message))])
        run = copy[start:][: rng.choice([1, 2, 30, 600])]
        run[:] = rng.choice([0, 255, random_bytes(len(run), seed)])
        if not torch.equal(copy, message):
            yield copy
