"""Elements that are 0 on all workers are 0 in their exact average, and no others."""

from functools import partial

import pytest
import torch

from decent_opt import Decentralized
from decent_opt.algorithms.onebit.keep_zeros import keep_shared_zeros
from decent_opt.communication import connect
from decent_opt.testing import run_ranks

SGD = partial(torch.optim.SGD, momentum=0.9)
MASK = torch.rand(40, 50, generator=torch.Generator().manual_seed(0)) < 0.7


def pruned(rank, kind, dtype):
    """Where the average is 0, in `averaged` and after `consensus_`."""
    x = torch.nn.Parameter(torch.ones(50, 40, dtype=dtype).t())
    optimizer, generator = (
        Decentralized(kind([x], lr=0.01), algorithm="onebit", waiting_rounds=0),
        torch.Generator().manual_seed(rank),
    )
    for _ in range(6):
        x.grad = torch.empty_like(x).normal_(generator=generator)
        optimizer.step()
        x.detach().masked_fill_(MASK, 0)
    with optimizer.averaged():
        shown = x == 0
    optimizer.consensus_()
    optimizer.close()
    return shown, x == 0


@pytest.mark.parametrize(
    ("workers", "kind", "dtype"),
    [(2, SGD, torch.float32), (3, SGD, torch.bfloat16), (3, torch.optim.AdamW, torch.float32)],
)
def test_a_pruned_model_stays_pruned(workers, kind, dtype):
    for shown, kept in run_ranks(pruned, workers, "loopback", (kind, dtype)):
        assert torch.equal(shown, MASK) and torch.equal(kept, MASK)


def with_ones_added(rank):
    alike, other = torch.tensor([0.0, 5.0, 0.0]), torch.tensor([0.0, 0.0, 0.0])
    other[rank] = 5
    with keep_shared_zeros(connect(), [alike, other], [None, None]):
        alike += 1
        other += 1
    return alike.tolist(), other.sort().values.tolist()


def test_tensor_whose_zeros_differ_is_unchanged():
    assert run_ranks(with_ones_added, 2, "loopback") == [([0, 6, 0], [1, 1, 6])] * 2
