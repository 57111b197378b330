"""A spike, an inf or a NaN in a sharded model's gradient shows in its own step, and in no later one."""

import math
from functools import partial

import pytest
import torch

from decent_opt.collectives.turns import WHOLE, Turn
from decent_opt.compression.tiles import Matrix
from decent_opt.config import DecentConfig
from decent_opt.sparse.carry import Carry
from tests.reference import sparse as reference
from tests.sparse.prescribed import SGD, SIDE, Run, gradient_of, sparse

PERIOD = 4
PLACES = [(key, Matrix(key * SIDE**2, SIDE, SIDE)) for key in range(2)]


class Sender:
    """The carry of a bucket with two matrices. The first step is whole."""

    def __init__(self, dtype=torch.float32):
        self.carry = Carry(DecentConfig(algorithm="sparse", tau=1 / PERIOD))
        self.carry.reserve({0, 1}, PLACES, [], torch.device("cpu"), [])
        self.dtype = dtype
        self.step = 0
        self.sent = torch.zeros(2, SIDE, SIDE)

    def send(self, gradient, passes=1, scale=1.0, is_whole=False):
        """Take a step with a gradient that broadcasts to both matrices, and return its last message."""
        turn = WHOLE if is_whole or not self.step else Turn(self.step % PERIOD, PERIOD)
        self.step += 1
        rows = slice(SIDE * turn.number // turn.period, SIDE * (turn.number + 1) // turn.period)
        for _ in range(passes):
            values = (torch.ones(2, SIDE, SIDE) * gradient * scale).to(self.dtype)
            self.carry.exchange_(values.view(-1), PLACES, turn, self.step, scale)
            message = torch.zeros(2, SIDE, SIDE)
            message[:, rows] = values[:, rows].float() / scale
            self.sent += message
        return message

    def total(self, gradients=(), **options):
        """Take these steps, empty the carry, and return each matrix's mean of all that was sent."""
        for gradient in gradients:
            self.send(gradient, **options)
        self.send(0, scale=options.get("scale", 1.0), is_whole=True)
        return self.sent.mean((1, 2)).tolist()


def about(*means):
    return pytest.approx(means, rel=0.01)  # The sums have 8 bits.


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16], ids=str)
def test_a_spike_counts_as_two_and_a_half_usual_gradients(dtype):
    assert Sender(dtype).total([1, 1, 1, 1e4, 1]) == about(6.5, 6.5)


def test_the_limit_falls_back_after_a_spike():
    second = 2.5 * (0.9 * 1.15 + 0.1)
    assert Sender().total([1, 1e4, 1, 1e4]) == about(4.5 + second, 4.5 + second)


def test_the_micro_batches_of_a_spike_do_not_raise_the_limit():
    assert Sender().total([1, 1, 1e4], passes=4) == about(18, 18)


def test_the_limit_follows_a_lasting_rise():
    expected = 1 + 2.5 + 2.5**2 + 2.5**3 + 4 * 32
    assert Sender().total([1, *[32] * 7]) == about(expected, expected)


def test_a_whole_gradient_is_never_limited():
    assert Sender().total([1, 1, 1e4], is_whole=True) == about(10002, 10002)


def test_a_rarely_used_layer_is_no_spike_and_hides_none():
    both, first = torch.tensor([[1.0, 100.0], [1.0, 0.0]]).view(2, 2, 1, 1)
    assert Sender().total([0, first, both, *[first] * 20, 0, 0, both, 50 * first]) == about(25.5, 200)


def test_a_norm_that_overflows_does_not_spoil_the_limit():
    assert Sender().total([1, 1e30, 1, 1e4]) == about(4.5, 4.5)


def test_the_limit_ignores_the_loss_scale_which_the_first_step_does_not_know():
    sender = Sender()
    sender.send(1024)
    sender.sent.zero_()
    for scale in (1024.0, 8.0, 4096.0):
        sender.send(1, scale=torch.tensor(scale))
    assert sender.total([1e4], scale=torch.tensor(2.0)) == about(5.5, 5.5)


@pytest.mark.parametrize("value", [math.inf, math.nan])
def test_a_nonfinite_element_costs_one_due_element_and_no_earlier_sum(value):
    sender = Sender()
    sender.send(1)
    sender.send(1)
    gradient = torch.full((2, SIDE, SIDE), 1e4)  # An overflow rarely comes without a spike.
    gradient[0, -1, -1] = value
    assert (~sender.send(gradient).isfinite()).nonzero().tolist() == [[0, SIDE // 2, 0]]
    sender.total()
    expected = torch.full((2, SIDE, SIDE), 4.5)
    expected[0, SIDE // 2, 0] = math.nan
    expected[0, -1, -1] = 2
    torch.testing.assert_close(sender.sent, expected, rtol=0.01, atol=0, equal_nan=True)  # as in `about`


FACTORS = [(1, 1), (1, 1), (1, 1), (1, -1000), (1, 1), (0, 0), (1, 1), *[(16, 16)] * 5]  # per step and host


def follows_reference(rank):
    with sparse(tau=1 / PERIOD, bits=4):
        run = Run("fsdp2", partial(SGD, lr=1e-6))
        shards = [[], []]
        norms = []
        for step, factors in enumerate(FACTORS, 1):
            for host, factor in enumerate(factors):
                shards[host].append(factor * gradient_of(step, host).split(SIDE)[rank] / 2)
            (gradient,) = run.train([step], factors[rank])
            expected = reference.sharded_gradient(shards, rank, [PERIOD] * step, bits=4)
            # Limited sums are rounded, so the codec draws other signs. Its error is 0.1 of the remote part, twice.
            assert (gradient - expected).norm() < 0.15 * expected.norm(), step
            norms.append(float(gradient.norm()))
    return norms


def test_the_script_sees_a_spike_only_in_its_own_step_as_in_the_reference(own_ranks):
    norms = torch.tensor(own_ranks.run(follows_reference, 2)).norm(dim=0)
    assert norms[3] > 300 * norms[0]
    assert norms[4:7].max() < 3 * norms[0]
