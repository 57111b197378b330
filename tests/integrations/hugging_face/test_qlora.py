"""QLoRA-style training with frozen 8-bit weights sends only the adapters."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from decent_opt.integrations.ddp import decentralize
from decent_opt.testing import RankPool, seeded


class Adapted(nn.Module):
    """W is kept as whole numbers and a scale a row; trained is B of x W' + x A' B'."""

    def __init__(self) -> None:
        super().__init__()
        with seeded(0):
            weight = torch.randn(64, 32)
            self.down, self.up = nn.Parameter(torch.randn(4, 32) / 8, False), nn.Parameter(torch.zeros(64, 4))
        self.scale = nn.Parameter(weight.abs().amax(1, keepdim=True) / 127, requires_grad=False)
        self.codes = nn.Parameter((weight / self.scale).round().to(torch.int8), requires_grad=False)

    def forward(self, x: Tensor) -> Tensor:
        return x @ (self.codes * self.scale).T + x @ self.down.T @ self.up.T


def train(rank: int) -> tuple[list[float], bool, int, Tensor]:
    model = Adapted()
    codes = model.codes.clone()
    ddp = DistributedDataParallel(model)
    optimizer = decentralize(ddp, torch.optim.AdamW([model.up], lr=0.02), algorithm="onebit", timeout=60)
    losses = []
    for step in range(60):
        x = torch.randn(16, 32, generator=torch.Generator().manual_seed(1000 * rank + step))
        wanted = x @ (codes * model.scale).T + (x @ model.down.T).sum(1, keepdim=True)
        loss = (ddp(x) - wanted).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
    sent = optimizer.monitor.totals["gossip"].bytes_sent
    optimizer.consensus_()
    optimizer.close()
    return losses, torch.equal(model.codes, codes), sent, model.up.detach().clone()


@pytest.mark.long
def test_adapters_train_and_quantized_weights_are_unchanged(ranks: RankPool) -> None:
    results = ranks.run(train, 4)
    for losses, same, sent, adapter in results:
        assert losses[-1] < 0.2 * losses[0]
        assert same
        assert sent < 60 * 3 * 256 * 4 / 2  # To each of three peers, less than half of what the adapter takes.
        assert torch.equal(adapter, results[0][3])
