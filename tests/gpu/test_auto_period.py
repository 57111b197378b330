"""`period="auto"` on a GPU: the ranks agree, and steps between two measurements cost what a fixed period costs."""

from __future__ import annotations

import pytest
import torch
from emulated_gpu.checks import counted
from torch import nn

from decent_opt import Decentralized


def train(rank, options):
    """Return the period, and the host synchronizations of each step."""
    weight = nn.Parameter(torch.ones(64, 1024, device="cuda"))
    optimizer = Decentralized(torch.optim.SGD([weight], 0.1), algorithm="cpd", **options)
    syncs = []
    for _ in range(10):
        weight.grad = torch.full_like(weight, rank)
        torch.cuda.synchronize()  # A step takes longer than the last round's copies.
        with counted() as counts:
            optimizer.step()
        syncs.append(counts.syncs.total())
    optimizer.close()
    return optimizer.param_groups[0]["period"], syncs


@pytest.mark.gpu
@pytest.mark.parametrize("path", ["host", "device"])
def test_ranks_choose_one_period(ranks, path):
    (period, _), (other, _) = ranks.run(train, 2, ({"message_path": path},))
    assert period == other


@pytest.mark.emulated
def test_steps_after_the_choice_do_not_synchronize(ranks):
    (_, syncs), _ = ranks.run(train, 2, ({},))
    (_, fixed), _ = ranks.run(train, 2, ({"period": 1},))
    assert syncs[2] > fixed[2]
    assert max(syncs[3:]) <= max(fixed[3:]), (syncs, fixed)
