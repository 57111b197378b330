"""A model, a training loop and two emulated hosts for tests of the all-reduce under DeepSpeed."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

import torch
from torch import Tensor, nn

from decent_opt.communication import DistributedTransport
from tests.integrations.deepspeed import small_deepspeed as small
from tests.integrations.deepspeed.small_deepspeed import Cell

TOKENS = 67
WIDTH = 49


class Model(nn.Module):
    """A model with odd sizes, so that shards are padded and cut rows. It has frozen and optional parameters."""

    def __init__(self, seed: int = 0) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.embedding = nn.Embedding(TOKENS, WIDTH)
        self.frozen = nn.Linear(WIDTH, WIDTH).requires_grad_(False)
        self.hidden = nn.Linear(WIDTH, 75)
        self.optional = nn.Linear(75, 75)
        self.head = nn.Linear(75, 5)

    def forward(self, rank: int, micro_step: int, optional: bool = True) -> Tensor:
        generator = torch.Generator().manual_seed(1000 * rank + micro_step)
        tokens = 2 * torch.randint(TOKENS // 2, (40,), generator=generator)  # odd tokens never occur
        hidden = self.hidden(self.frozen(self.embedding(tokens))).tanh()
        output = self.head(self.optional(hidden) if optional else hidden)
        return (output.float() - torch.randn(40, 5, generator=generator)).square().mean()


def train(engine: Any, rank: int, steps: range, optional: bool = True, factor: float = 1.0) -> None:
    accumulation = engine.gradient_accumulation_steps()
    for micro_step in range(steps.start * accumulation, steps.stop * accumulation):
        engine.backward(factor * engine(rank, micro_step, optional))
        engine.step()


@contextmanager
def two_hosts(rank: int) -> Iterator[list[int]]:
    """Pretend that two consecutive ranks share a host. Yields the sizes in bytes of our broadcasts."""
    small.ready()
    sizes: list[int] = []
    broadcast = DistributedTransport.broadcast_

    def counted(self: DistributedTransport, tensors: list[Tensor], source: int = 0) -> None:
        sizes.extend(tensor.nbytes for tensor in tensors)
        broadcast(self, tensors, source)

    with (
        mock.patch.dict(os.environ, GROUP_RANK=str(rank // 2), LOCAL_RANK=str(rank % 2)),
        mock.patch.object(DistributedTransport, "broadcast_", counted),
    ):
        yield sizes


def unchanged_settings(stage: int) -> dict[str, Any]:
    settings = small.settings(Cell(stage), train_batch_size=40, zero_force_ds_cpu_optimizer=False)
    del settings["gradient_accumulation_steps"]
    if stage == 3:
        settings["zero_optimization"] |= {
            "zero_hpz_partition_size": 2,
            "stage3_gather_16bit_weights_on_model_save": True,
        }
    return settings
