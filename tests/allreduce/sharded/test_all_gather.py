"""The cached all-gather returns the bits of a plain one, and sends only what has changed."""

import pytest
import torch

from decent_opt.allreduce.sharded import cache
from decent_opt.compression import lossless
from decent_opt.errors import Disagreement, PeerLost
from tests.allreduce.sharded.connected import LAYOUTS, TWO_BY_TWO, on_hosts

NUMEL = 20_001


def weights(ranks, dtype=torch.bfloat16, seed=0):
    return (50 * torch.rand(ranks, NUMEL, generator=torch.Generator().manual_seed(seed))).to(dtype)


def gather(rank, collectives, expected, segments=None):
    output = torch.ones(expected.shape, dtype=expected.dtype)
    output[rank] = expected[rank]
    collectives.weights.gather_(output.view(-1), segments or [("all", NUMEL)])
    assert torch.equal(output.view(torch.uint8), expected.contiguous().view(torch.uint8))


@pytest.mark.parametrize("hosts", LAYOUTS, ids=str)
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.uint8], ids=str)
def test_a_shard_crosses_once_per_host_and_then_only_its_changes(monkeypatch, hosts, dtype):
    monkeypatch.setattr(cache, "CHUNK_BYTES", 16_000)

    def work(rank, collectives, sent):
        expected = weights(collectives.group.size, dtype)
        raw = (len(hosts) - 1) * expected[0].nbytes
        with torch.inference_mode():
            gather(rank, collectives, expected)
        assert sent() == pytest.approx(raw, rel=0.02)
        gather(rank, collectives, expected)
        assert sent() == 0
        expected[1, -1] += 1
        gather(rank, collectives, expected)
        assert 0 < sent() < raw / 4 if rank == 1 else sent() == 0

    on_hosts(hosts, work)


def test_segments_are_cached_however_they_are_grouped():
    def work(rank, collectives, sent):
        first, second = weights(4), weights(4, seed=1)
        gather(rank, collectives, torch.cat([first, second], 1), [("a", NUMEL), ("empty", 0), ("b", NUMEL)])
        sent()
        gather(rank, collectives, second, [("b", NUMEL)])
        gather(rank, collectives, torch.cat([second, first], 1), [("b", NUMEL), ("a", NUMEL)])
        assert sent() == 0

    on_hosts(TWO_BY_TWO, work)


def test_a_cache_that_one_rank_drops_damages_or_cannot_afford_costs_only_bandwidth():
    def work(rank, collectives, sent):
        expected = weights(4)
        for step in range(4):
            if (step, rank) == (1, 0):
                collectives.weights.clear()
            if (step, rank) == (2, 2):
                for cached in collectives.weights._cache._buffers.values():
                    cached[5] += 1
            expected[:, step] += 1
            sent()
            gather(rank, collectives, expected)
        return sent() > NUMEL

    assert on_hosts(TWO_BY_TWO, work, lambda rank: {"cache_gb": 0} if rank == 3 else {}) == [False, True, False, True]


def test_live_weights_are_the_base_unless_the_script_has_edited_them():
    def work(rank, collectives, sent):
        live, expected = weights(4), weights(4)
        expected[:, 7] += 1
        if rank == 0:
            live[1:, 100] = -1
        collectives.weights.remember("all", live.view(-1))
        live[rank] = expected[rank]
        collectives.weights.refresh_({"all": live.view(-1)})
        assert torch.equal(live, expected)
        return sent() > NUMEL

    assert on_hosts(TWO_BY_TWO, work) == [False, False, True, False]


def test_ranks_that_gather_different_parameters_get_an_error():
    def work(rank, collectives, sent):
        with pytest.raises(Disagreement, match="must gather the same parameters"):
            gather(rank, collectives, weights(2)[:, : 8 + rank], [("all", 8 + rank)])

    on_hosts([[0], [1]], work)


def test_a_damaged_message_names_its_sender(monkeypatch):
    encode = lossless.encode
    monkeypatch.setattr(lossless, "encode", lambda new, old: encode(new, old).index_fill_(0, torch.arange(99, 120), 0))

    def work(rank, collectives, sent):
        with pytest.raises(PeerLost, match=f"weights from rank {1 - rank} arrived damaged"):
            gather(rank, collectives, weights(2))

    on_hosts([[0], [1]], work)
