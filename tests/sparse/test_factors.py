"""`sparse` for replicas on one rank, whose reductions take a round trip and change nothing."""

from unittest import mock

import pytest
import torch

from decent_opt.collectives.transfers import TransferQueue
from decent_opt.compression.tiles import Matrix
from decent_opt.sparse.fresh_and_late import FreshAndLate, Replicas, Schedule
from decent_opt.sparse.regularity import LONGEST_SERIES, Regularity

SIZE = 256


class Alone:
    """A rank after two regular steps. Its slices are never sent."""

    def __init__(self):
        self.sent = []
        self.reasons = []
        self.regularity = Regularity()
        transport, meter = mock.Mock(size=2), mock.MagicMock()
        replicas = Replicas(self.reduce, TransferQueue(lambda: transport, meter, 0.0), transport, 1, meter)
        self.delayed = FreshAndLate(replicas, self.regularity, self.reasons.append)
        self.step(*gradients(3))

    def reduce(self, flat, matrices, bits):
        self.sent.append(len(flat))
        yield [], []

    def add(self, gradient, key="weight", **options):
        schedule = Schedule(self.regularity.exchange + 1, 4, 2, 2, **options)
        return self.delayed.add(gradient.view(-1), [(key, Matrix(0, *gradient.shape))], schedule)

    def step(self, *gradients, **options):
        self.regularity.begin_exchange(was_applied=True)
        assert all(self.add(gradient, key, **options) for key, gradient in enumerate(gradients))
        self.delayed.finish()


def gradients(count):
    return torch.randn(count, SIZE, SIZE, generator=torch.Generator().manual_seed(count))


def test_the_rank_may_change_between_steps_and_nothing_is_lost():
    rank = Alone()
    results = gradients(5)
    for result, max_rank in zip(results, [4, 1, 3, 2, 4], strict=True):
        rank.step(result, max_rank=max_rank)
        assert torch.linalg.matrix_rank(result) == max_rank
        assert rank.sent[-3::2] == [max_rank * SIZE] * 2
    (state,) = rank.delayed._delayed.values()
    total = gradients(5).sum(0)
    assert (results.sum(0) + state.carry - total).norm() < 2**-7 * total.norm()  # Each step rounds the carry.


def test_all_buckets_of_a_pass_share_two_round_trips():
    rank = Alone()
    meter = rank.delayed._replicas.meter
    meter.reset_mock()
    results = gradients(3)
    rank.step(*results)
    assert torch.linalg.matrix_rank(results).tolist() == [4] * 3
    assert meter.send_and_receive.call_count == 2


def test_a_layer_that_is_reduced_twice_in_a_pass_is_whole_the_second_time():
    rank = Alone()
    first, second = gradients(2)
    rank.step(first)
    assert not rank.add(second, key=0)


def test_a_pass_that_has_failed_does_not_block_the_next_step():
    rank = Alone()
    failed, following = gradients(2)
    with mock.patch("torch.zeros_like", side_effect=torch.OutOfMemoryError), pytest.raises(torch.OutOfMemoryError):
        rank.step(failed)
    rank.step(following)
    assert torch.linalg.matrix_rank(following) == 4


def test_gradients_that_stay_larger_are_soon_sliced_again():
    rank = Alone()
    results = 10 * gradients(12)
    for result in results:
        rank.step(result)
    assert [int(found) for found in torch.linalg.matrix_rank(results)] == [SIZE] * 8 + [4] * 4


def test_the_report_learns_that_thin_matrices_are_never_sliced():
    rank = Alone()
    rank.regularity.begin_exchange(was_applied=True)
    assert not rank.add(torch.ones(8, 512))
    rank.delayed.send_slices()
    assert rank.reasons == ["thin"]


@pytest.mark.parametrize("every", [3, 10, LONGEST_SERIES])
def test_a_periodic_discard_rarely_meets_a_sliced_gradient(every):
    regularity = Regularity()
    for exchange in range(1, 1000):
        regularity.has_sliced = regularity.is_regular
        regularity.begin_exchange(was_applied=exchange % every != 0)
        regularity.note_gradients(are_running_sums=False)
    assert 0 < regularity.discards < LONGEST_SERIES.bit_length()
