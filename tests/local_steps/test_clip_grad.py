"""With local steps and Adam, `optimizer.clip_grad_norm_` clips by the norm of the worker's own gradient."""

import math

import pytest
import torch

from decent_opt import Decentralized
from decent_opt.testing import run_ranks


@pytest.mark.parametrize("norm_type", [2, math.inf])
def test_clips_by_the_local_norm(norm_type):
    def clip(rank):
        x, unused = (torch.nn.Parameter(torch.ones(300)) for _ in range(2))
        optimizer = Decentralized(torch.optim.AdamW([x, unused]), algorithm="onebit")
        for gradient in torch.randn(3, 300, generator=torch.Generator().manual_seed(rank)):
            x.grad = gradient.clone()
            norm = optimizer.clip_grad_norm_(iter([x, unused]), 1.0, norm_type)
            torch.testing.assert_close(norm, gradient.norm(norm_type))
            torch.testing.assert_close(x.grad, gradient / norm)
            optimizer.step()
        optimizer.close()

    run_ranks(clip, 2, "loopback", timeout=60)
