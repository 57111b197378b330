"""Gradients that a script assigns to a plain module after a backward pass has averaged others."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from decent_opt import Decentralized
from decent_opt.testing import run_ranks


@pytest.mark.parametrize("clips", [False, True])
def test_they_are_averaged_too(clips):
    def work(rank):
        weight = nn.Parameter(torch.zeros(1))
        optimizer = Decentralized(torch.optim.SGD([weight], 1.0), algorithm="allreduce")
        weight.sum().backward()  # as a generator's loss does for the critic
        optimizer.zero_grad()
        (weight.grad,) = torch.autograd.grad(rank * weight.sum(), weight)
        if clips:
            assert optimizer.clip_grad_norm_([weight], 10.0) == 0.5
        optimizer.step()
        assert weight.tolist() == [-0.5]

    run_ranks(work, 2, "loopback")
