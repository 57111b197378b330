"""The quantized reduce-scatter matches its reference, and held gradients arrive exactly once."""

import pytest
import torch

from decent_opt.algorithms.sharded import messages
from decent_opt.algorithms.sharded.reduce_scatter import Gradient
from decent_opt.simulation.sharded_collectives import reduce_scatter
from tests.algorithms.sharded.connected import LAYOUTS, TWO_BY_TWO, on_hosts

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
        shards = {n: gradient_of(n, rank, micro).flatten().split(sizes_of(n, ranks)) for n in used_in(micro)}
        gradients = [Gradient(name, SHAPES[name], parts, torch.float32) for name, parts in shards.items()]
        collectives.gradients.reduce_(gradients, 1.0, hold=posts or micro < MICRO_BATCHES - 1)
        if posts and micro == MICRO_BATCHES - 1:
            for name in shards:
                collectives.gradients.post_held([name])
        for name, parts in shards.items():
            totals[name] += parts[rank]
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
    monkeypatch.setattr(messages, "BATCH_ELEMENTS", limit)
    monkeypatch.setattr("decent_opt.algorithms.sharded.reduce_scatter.plan", messages.plan.__wrapped__)
    assert_matches_reference(on_hosts(LAYOUTS[-1], accumulate, lambda rank: {"lossless": True}), LAYOUTS[-1], None)


def test_no_rank_holds_if_one_lacks_the_memory():
    results = on_hosts(TWO_BY_TWO, accumulate, lambda rank: {"lossless": True, "cache_gb": 0 if rank == 2 else None})
    assert_matches_reference(results, TWO_BY_TWO, None)
    assert all(min(traffic) > 0 for _, traffic in results)


@pytest.mark.parametrize(("shape", "bits"), [((4, 4096), 16), ((4096,), 16), ((8, 130), 16), ((1024, 512), 4.13)])
def test_no_shard_takes_more_than_16_bits(shape, bits):
    def work(rank, collectives, sent):
        shards = torch.ones(shape).flatten().chunk(4)
        collectives.gradients.reduce_([Gradient(0, shape, shards, torch.float32)], 0.25, hold=False)
        return 8 * sent() / len(shards[0])

    assert on_hosts(TWO_BY_TWO, work) == pytest.approx([bits] * 4, abs=0.01)


@pytest.mark.parametrize("shape", [(64, 64), (64,)])
@pytest.mark.parametrize("is_dropped", [False, True])
def test_a_held_infinity_reaches_its_owner_unless_it_is_dropped(shape, is_dropped):
    def work(rank, collectives, sent):
        for hold in (True, False):
            shards = torch.ones(shape, dtype=torch.float16).flatten().chunk(4)
            if hold and rank == 3:
                shards[0][0] = torch.inf
            collectives.gradients.reduce_([Gradient(0, shape, shards, torch.float16)], 0.25, hold)
            if is_dropped:
                collectives.gradients.drop()
        return bool(shards[rank].isfinite().all())

    assert on_hosts(TWO_BY_TWO, work) == [is_dropped, True, True, True]
