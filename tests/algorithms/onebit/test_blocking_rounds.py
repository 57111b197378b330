"""Runs of the 1-bit sync that switch between overlapped and blocking rounds."""

import copy

import pytest
import torch
from torch import nn

from decent_opt import Decentralized
from decent_opt.testing import run_ranks
from tests.algorithms.onebit.simulated_link import WORKERS, make, steps
from tests.algorithms.onebit.simulated_link import link as link


def waits(rank, optimizer, which, signs, latency=0.0):
    steps(rank, optimizer, which, signs, latency=latency)
    return optimizer.rounds.algorithm.messages.in_flight is None


@pytest.mark.parametrize(
    ("signs", "latency", "options", "expected"),
    [
        (0.03, 0.0, {}, True),
        (0.06, 0.0, {}, False),
        (0.01, 0.05, {}, False),
        (0.1, 0.0, {"period": "auto:share=0.2"}, True),
        (0.0, 0.0, {"order": "paper"}, False),
    ],
)
@pytest.mark.usefixtures("link")
def test_auto_blocks_when_within_communication_share(signs, latency, options, expected):
    options = {"period": "auto", "waiting_rounds": 0, **options}
    found = run_ranks(lambda r: waits(r, make(**options)[1], range(10), signs, latency), WORKERS, "loopback")
    assert found == [expected] * WORKERS


def test_a_fixed_period_overlaps_even_on_a_fast_link():
    options = {"period": 1, "algorithm": "cpd-paper", "topology": "common", "waiting_rounds": 0}
    found = run_ranks(lambda r: waits(r, make(**options)[1], range(10), 0.0), WORKERS, "loopback")
    assert found == [False] * WORKERS


def waiting_and_not(rank, saved):
    options = {"period": "auto", "waiting_rounds": 0}
    x, optimizer = make(**options)
    found = []
    for which, signs in ((range(2), 0.5), (range(2, 7), 0.01), (range(7, 10), 0.5), (range(10, 18), 0.01)):
        for step in which:
            if step == saved:
                state, values, (x, optimizer) = copy.deepcopy(optimizer.state_dict()), x.detach(), make(**options)
                optimizer.load_state_dict(state)
                x.detach().copy_(values)
            found.append(waits(rank, optimizer, [step], signs))
    return found, x.detach()


@pytest.mark.usefixtures("link")
def test_blocks_on_fast_link_also_after_resume():
    (found, x), *_ = run_ranks(waiting_and_not, WORKERS, "loopback", (None,))
    assert [found[step] for step in (2, 4, 6, 9, 14, 17)] == [False, True, True, False, False, True]
    (again, y), *_ = run_ranks(waiting_and_not, WORKERS, "loopback", (16,))  # just as the workers begin to wait
    assert again[17] and torch.equal(x, y)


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
