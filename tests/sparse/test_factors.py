"""The low-rank part of `sparse` for replicas, on one rank whose reductions take a round trip and change nothing."""

from itertools import islice
from unittest import mock

import pytest
import torch

from decent_opt.collectives.transfers import together
from decent_opt.compression.tiles import Matrix
from decent_opt.sparse.fresh_and_late import FreshAndLate, Schedule

SIZE = 256


class Alone:
    def __init__(self):
        self.sent = []
        self.delayed = FreshAndLate(self.reduce, mock.Mock(size=2), mock.MagicMock())

    def reduce(self, flat, matrices, is_exact):
        self.sent.append(len(flat))
        yield [], []

    def average(self, gradient, step, **options):
        schedule = Schedule(step, period=4, spread=4, loss_scale=1.0, **options)
        return self.delayed.average(gradient.view(-1), [("weight", Matrix(0, SIZE, SIZE))], schedule, is_exact=False)


def gradients(count):
    return torch.randn(count, SIZE, SIZE, generator=torch.Generator().manual_seed(0))


def test_the_rank_may_change_between_steps_and_nothing_is_lost():
    rank = Alone()
    results = gradients(5)
    for step, (result, max_rank) in enumerate(zip(results, [4, 1, 3, 2, 4], strict=True), start=1):
        list(rank.average(result, step, max_rank=max_rank))
        assert torch.linalg.matrix_rank(result) == max_rank
        assert rank.sent[-2:] == [max_rank * SIZE + 4, max_rank * SIZE]
    (state,) = rank.delayed._states.values()
    total = gradients(5).sum(0)
    assert (results.sum(0) + state.carry - total).norm() < 2**-7 * total.norm()  # Each step rounds the carry twice.


def test_a_layer_that_is_queued_twice_gets_the_same_results_as_on_a_short_link():
    in_turn, queued = gradients(2), gradients(2)
    rank = Alone()
    for gradient in in_turn:
        list(rank.average(gradient, step=1))
    rank = Alone()
    list(together([rank.average(gradient, step=1) for gradient in queued]))
    assert torch.equal(queued, in_turn)


def test_a_bucket_that_has_failed_does_not_block_the_next_step():
    rank = Alone()
    failed, following = gradients(2)
    out_of_memory = mock.patch.object(rank.delayed, "_reduce", side_effect=torch.OutOfMemoryError)
    with out_of_memory, pytest.raises(torch.OutOfMemoryError):
        list(rank.average(failed, step=1))
    assert len(list(islice(rank.average(following, step=2), 10))) == 2
