"""The loss and the flattened parameters that tests with several ranks per host compare."""

from __future__ import annotations

import torch
from torch import Tensor, nn


def loss_of(model: nn.Module, rank: int, step: int) -> Tensor:
    batch = torch.randn(5, 6, generator=torch.Generator().manual_seed(100 * rank + step))
    return model(batch).square().mean()
