"""The quantized reduce-scatter matches its reference, and held gradients arrive exactly once."""

import itertools
import math

import pytest
import torch

from decent_opt.allreduce.sharded import held, host, messages
from decent_opt.allreduce.sharded.layout import LAYOUTS_PER_GRADIENT, BufferLayout, Gradient, LayoutCache
from tests.allreduce.sharded.connected import LAYOUTS, TWO_BY_TWO, on_hosts, reduce
from tests.reference.sharded_collectives import reduce_scatter

SHAPES = {"matrix": (97, 300), "vector": (13,), "skipped": (120, 64)}  # The last micro-batch does not use the third.
MICRO_BATCHES = 3


def gradient_of(name, rank, micro):
    """Return multiples of 1/64. Their sums are exact, so the reference derives the same random signs from them."""
    generator = torch.Generator().manual_seed(100 * rank + micro)
    return (64 * torch.randn(SHAPES[name], generator=generator)).round() / 64


def used_in(micro):
    return [name for name in SHAPES if name != "skipped" or micro < MICRO_BATCHES - 1]


def sizes_of(name, ranks):
    """Cut the matrix inside its rows, and leave the last rank nothing of the others."""
    owners = ranks if name == "matrix" else ranks - 1
    return [len(part) for part in torch.empty(SHAPES[name]).flatten().tensor_split(owners)] + [0] * (ranks - owners)


def accumulate(rank, collectives, sent, posts=False):
    """Sum the micro-batches as a framework does, and return the shards and the bytes of each micro-batch."""
    ranks = collectives.group.size
    totals = {name: torch.zeros(sizes_of(name, ranks)[rank]) for name in SHAPES}
    traffic = []
    for micro in range(MICRO_BATCHES):
        gradients = {name: gradient_of(name, rank, micro) for name in used_in(micro)}
        hold = posts or micro < MICRO_BATCHES - 1
        shards = reduce(collectives, gradients, lambda name: sizes_of(name, ranks), hold=hold)
        if posts and micro == MICRO_BATCHES - 1:
            for name in shards:
                collectives.gradients.post_held([name])
        for name, shard in shards.items():
            totals[name] += shard
        traffic.append(sent())
    for name, values in collectives.gradients.send_held():
        totals[name] += values
    assert not collectives.gradients.is_holding
    return totals, traffic


def assert_matches_reference(results, hosts, bits):
    ranks = len(results)
    for name in SHAPES:
        micros = [micro for micro in range(MICRO_BATCHES) if name in used_in(micro)]
        gradients = [[gradient_of(name, rank, micro) for micro in micros] for rank in range(ranks)]
        expected = torch.cat(reduce_scatter(gradients, hosts, sizes_of(name, ranks), bits))
        actual = torch.cat([totals[name] for totals, _ in results])
        # Rounding moves a few codes to the next level. The quantization error itself is 0.07 or more.
        assert (actual - expected).norm() <= (0 if bits is None else 0.01) * expected.norm()


@pytest.mark.parametrize("hosts", LAYOUTS, ids=str)
@pytest.mark.parametrize("bits", [4, 2, None])
def test_the_second_step_matches_the_reference_and_sends_once(hosts, bits):
    options = {"lossless": True} if bits is None else {"bits": bits}
    results = on_hosts(hosts, lambda *args: [accumulate(*args) for _ in range(2)][1], lambda rank: options)
    assert_matches_reference(results, hosts, bits)
    assert all(traffic[1] == 0 for _, traffic in results)


@pytest.mark.parametrize("hosts", LAYOUTS, ids=str)
def test_gradients_that_leave_in_the_background_match_the_reference(hosts):
    assert_matches_reference(on_hosts(hosts, lambda *args: [accumulate(*args, True) for _ in range(2)][1]), hosts, 4)


@pytest.mark.parametrize("limit", [200, 1000])
def test_small_batches_give_the_same_sum(monkeypatch, limit):
    monkeypatch.setattr(messages, "PIECE_ELEMENTS", limit)
    monkeypatch.setattr(host, "SEND_ELEMENTS", limit)
    assert_matches_reference(on_hosts(LAYOUTS[-1], accumulate, lambda rank: {"lossless": True}), LAYOUTS[-1], None)


def test_no_rank_holds_if_one_lacks_the_memory():
    results = on_hosts(TWO_BY_TWO, accumulate, lambda rank: {"lossless": True, "cache_gb": 0 if rank == 2 else None})
    assert_matches_reference(results, TWO_BY_TWO, None)
    assert all(min(traffic) > 0 for _, traffic in results)


@pytest.mark.parametrize(("shape", "bits"), [((4, 4096), 16), ((4096,), 16), ((8, 130), 16), ((1024, 512), 4.13)])
def test_no_shard_takes_more_than_16_bits(shape, bits):
    def work(rank, collectives, sent):
        shards = reduce(collectives, {0: torch.ones(shape)}, lambda _: [math.prod(shape) // 4] * 4, 0.25)
        return 8 * sent() / len(shards[0])

    assert on_hosts(TWO_BY_TWO, work) == pytest.approx([bits] * 4, abs=0.01)


@pytest.mark.parametrize("shape", [(64, 64), (64,)])
@pytest.mark.parametrize("is_dropped", [False, True])
def test_a_held_infinity_reaches_its_owner_unless_it_is_dropped(shape, is_dropped):
    def work(rank, collectives, sent):
        for hold in (True, False):
            gradient = torch.ones(shape, dtype=torch.float16)
            if hold and rank == 3:
                gradient.view(-1)[0] = torch.inf
            shards = reduce(collectives, {0: gradient}, lambda _: [math.prod(shape) // 4] * 4, 0.25, hold)
            if is_dropped:
                collectives.gradients.drop()
        return bool(shards[0].isfinite().all())

    assert on_hosts(TWO_BY_TWO, work) == [is_dropped, True, True, True]


def test_a_float16_sum_does_not_overflow_where_its_mean_fits():
    def work(rank, collectives, sent):
        gradient = torch.full((64,), 49152.0, dtype=torch.float16)
        return reduce(collectives, {0: gradient}, lambda _: [16] * 4, 0.25)[0].unique().tolist()

    assert on_hosts(TWO_BY_TWO, work) == [[49152.0]] * 4


@pytest.mark.parametrize(("options", "bytes_per_element"), [({}, 2), ({"lossless": True}, 4)], ids=str)
def test_sums_are_held_in_bfloat16_for_a_limited_time_unless_they_are_lossless(options, bytes_per_element):
    def work(rank, collectives, sent):
        total = torch.zeros(8)
        sending = []
        for micro in range(1, 301):
            total += reduce(collectives, {0: torch.ones(16)}, lambda _: [8, 8], hold=micro < 300)[0]
            sending += [micro] * bool(sent())
        return total.unique().tolist(), sending, collectives.gradients._held._memory.nbytes

    # In bfloat16, 256 + 1 is 256.
    sending = [300] if options else [held.MAX_MICRO_BATCHES, 2 * held.MAX_MICRO_BATCHES, 300]
    assert on_hosts([[0], [1]], work, lambda rank: options) == [([600], sending, 8 * bytes_per_element)] * 2


@pytest.mark.parametrize("hosts", [TWO_BY_TWO, LAYOUTS[-1]], ids=str)
def test_a_gradient_may_join_held_ones_in_any_micro_batch(monkeypatch, hosts):
    monkeypatch.setattr(messages, "PIECE_ELEMENTS", 3000)

    def work(rank, collectives, sent):
        ranks = collectives.group.size
        totals = dict.fromkeys(SHAPES, 0)
        for micro, names in enumerate([["vector"], ["matrix", "vector"], ["matrix"], ["skipped", "vector", "matrix"]]):
            gradients = {name: torch.ones(SHAPES[name]) for name in names}
            shards = reduce(collectives, gradients, lambda name: sizes_of(name, ranks), 1 / ranks, hold=micro < 3)
            totals |= {name: totals[name] + shard for name, shard in shards.items()}
        for name, count in zip(SHAPES, (3, 3, 1), strict=True):
            torch.testing.assert_close(totals[name], torch.full_like(totals[name], count))

    on_hosts(hosts, work, lambda rank: {"lossless": True})


def test_changing_the_method_reuses_the_held_buffers():
    def work(rank, collectives, sent):
        charged = []
        for lossless in (False, True, False, True):
            collectives.gradients._state.lossless = lossless
            reduce(collectives, {0: torch.full((16,), 3.0)}, lambda _: [8, 8], hold=True)
            assert [part.tolist() for _, part in collectives.gradients.send_held()] == [[3.0] * 8]
            charged.append(collectives.gradients._held._memory.nbytes)
        return charged

    assert on_hosts([[0], [1]], work) == [[16, 48, 48, 48]] * 2


def test_buckets_that_never_repeat_take_memory_proportional_to_the_model():
    def work(rank, collectives, sent):
        gradients = [Gradient(key, (4,), (2, 2), torch.float32) for key in range(9)]
        layout_of = LayoutCache(BufferLayout.packed)
        steady = layout_of(tuple(gradients[:3]), torch.float32)
        for bucket in itertools.combinations(gradients, 3):
            assert layout_of(tuple(gradients[:3]), torch.float32) is steady
            collectives.gradients.reduce_(layout_of(bucket, torch.float32), torch.ones(12), torch.empty(6), 1.0, True)
        return len(collectives.gradients._schedules), len(collectives.gradients._held._known_runs)

    assert on_hosts([[0], [1]], work) == [(3 * LAYOUTS_PER_GRADIENT,) * 2] * 2
