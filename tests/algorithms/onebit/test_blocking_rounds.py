"""Runs of the 1-bit sync that switch between overlapped and blocking rounds."""

import copy

import torch
from torch import nn

from decent_opt import Decentralized
from decent_opt.testing import run_ranks

WORKERS = 3


def with_another_order(rank):
    """Two steps that hide their messages, then one that waits, and does not move."""
    x = nn.Parameter(torch.zeros(3000, dtype=torch.float64))
    options = {"algorithm": "cpd-paper", "topology": "common", "period": 1, "waiting_rounds": 0}
    optimizer = Decentralized(torch.optim.SGD([x], lr=1.0), **options)
    x.grad = gradient = torch.randn(3000, dtype=x.dtype, generator=torch.Generator().manual_seed(rank))
    optimizer.step()
    optimizer.step()
    state, y = copy.deepcopy(optimizer.state_dict()), nn.Parameter(torch.zeros_like(x))
    again = Decentralized(torch.optim.SGD([y], lr=1.0), order="fresh", **options)
    again.load_state_dict(state)
    y.detach().copy_(x.detach())
    with again.averaged():
        before = y.detach().clone()
    y.grad = torch.zeros_like(y)
    again.step()
    again.consensus_()
    return gradient, before, y.detach()


def test_pending_correction_survives_resume_with_blocking_rounds():
    gradients, *means = map(torch.stack, zip(*run_ranks(with_another_order, WORKERS, "loopback"), strict=True))
    for mean in means:
        torch.testing.assert_close(mean[0], -2 * gradients.mean(dim=0))
