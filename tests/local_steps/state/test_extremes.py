"""Entries such as -1e9 and -inf survive rounds and averages, and their neighbors train as without them."""

from __future__ import annotations

import math

import pytest
import torch
from torch import nn

from decent_opt import Decentralized
from decent_opt.testing import run_ranks

SHAPE = (160, 128)
MASK = torch.rand(SHAPE, generator=torch.Generator().manual_seed(0)) < 0.1
CPD = {"algorithm": "cpd", "period": 2}


def train(rank, options, value, dtype):
    """Return the weights after noisy steps toward 1 with weight decay, and their compressed average before the last."""
    weight = nn.Parameter(torch.zeros(SHAPE, dtype=dtype).masked_fill_(MASK, value))
    optimizer = Decentralized(torch.optim.AdamW([weight], 0.05), report=False, on_nonfinite="raise", **options)
    generator = torch.Generator().manual_seed(rank)
    for step in range(40):
        noise = 0.1 * torch.randn(SHAPE, generator=generator)
        weight.grad = (weight.detach() - 1 + noise).masked_fill_(MASK, 0).to(dtype)
        optimizer.step()
        if step in (0, 20):
            with optimizer.rounds.compressed_averages():
                optimizer.consensus_()
    with optimizer.rounds.compressed(optimizer.averaged):
        copy = weight.detach().to(torch.float32, copy=True)
    assert math.isfinite(optimizer.consensus_distance())
    optimizer.consensus_()
    return weight.detach().float(), copy


@pytest.mark.parametrize(
    ("value", "workers", "options", "dtype"),
    [
        (-1e9, 2, CPD, torch.float32),
        (-1e4, 3, CPD, torch.float32),
        (1e6, 2, {"algorithm": "cpd-paper", "compressor": "topk"}, torch.float32),
        (-math.inf, 3, CPD, torch.float32),
        (-math.inf, 2, CPD, torch.bfloat16),
        (-math.inf, 2, CPD | {"outer_momentum": 0.3, "global_every": 4}, torch.float32),
        (-math.inf, 3, {"algorithm": "pd"}, torch.float32),
        (-math.inf, 2, {"algorithm": "pd"}, torch.bfloat16),
    ],
)
def test_extreme_entries_stay_and_do_not_harm_their_neighbors(value, workers, options, dtype):
    for results in run_ranks(train, workers, "loopback", (options, value, dtype)):
        for weight in results:
            assert torch.allclose(weight[MASK], torch.tensor(value), rtol=0.05)  # 40 steps of decay take 2 %
            assert (weight[~MASK] - 1).abs().max() < 0.4  # Adam overshoots by about 0.25.
