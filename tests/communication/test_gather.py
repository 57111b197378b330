"""A gather crosses between hosts at most twice, and a job connects its control transport once."""

from __future__ import annotations

import queue
import random
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from unittest import mock

import pytest
import torch

from decent_opt.communication import RollCall, SurvivorsTransport, connect, control, gather_results
from decent_opt.communication.gather import gather_by_host
from decent_opt.errors import Disagreement, PeerLost
from decent_opt.testing import run_ranks

pytestmark = pytest.mark.timeout(60)

LAYOUTS = {
    "one host": [[0, 1, 2]],
    "one rank each": [[0], [1], [2]],
    "2 x 8": [list(range(8)), list(range(8, 16))],
    "unequal and interleaved": [[0, 3, 4], [1], [2, 5]],
}


def gather_on_threads(hosts, items):
    """Return each rank's result, and the sizes of the messages that it has sent to other hosts."""
    mailboxes = {(sender, receiver): queue.Queue() for sender in range(len(items)) for receiver in range(len(items))}

    def run(rank):
        own_host = next(ranks for ranks in hosts if rank in ranks)
        sent = defaultdict(list)

        def exchange(sends, receives):
            for peer, message in sends.items():
                mailboxes[rank, peer].put(bytes(message))
                if peer not in own_host:
                    sent[peer].append(len(message))
            for peer, buffer in receives.items():
                memoryview(buffer)[:] = mailboxes[peer, rank].get(timeout=10)  # The sizes must match exactly.

        return gather_by_host(items[rank], rank, hosts, exchange), dict(sent)

    with ThreadPoolExecutor(len(items)) as threads:
        return list(threads.map(run, range(len(items))))


@pytest.mark.parametrize("hosts", LAYOUTS.values(), ids=LAYOUTS)
@pytest.mark.parametrize(("sizes", "round_trips"), [([0, 3], 1), ([5000, 0, 900, 10**5], 2), (range(975, 1005), 2)])
def test_all_ranks_get_all_items_in_few_round_trips(hosts, sizes, round_trips):
    ranks = sum(map(len, hosts))
    generator = random.Random(0)
    for first in range(len(sizes)):
        items = [generator.randbytes(sizes[(first + rank) % len(sizes)]) for rank in range(ranks)]
        for rank, (result, sent) in enumerate(gather_on_threads(hosts, items)):
            assert result == items
            assert bool(sent) == (len(hosts) > 1 and any(rank == of_host[0] for of_host in hosts))
            assert all(len(messages) <= round_trips for messages in sent.values())


def test_equal_votes_of_a_host_are_sent_once():
    (_, sent), *_ = gather_on_threads(LAYOUTS["2 x 8"], [{"options": "x" * 800}] * 16)
    assert len(sent[8]) == 1


def gather_during_an_exchange(rank):
    with closing(connect()) as transport:
        received = torch.zeros(1, dtype=torch.uint8)
        own = torch.full((1,), rank + 1, dtype=torch.uint8)
        if rank == 0:
            pending = transport.post({1: own}, {1: received}, round=0)
        items = transport.gather(rank)
        if rank == 1:
            pending = transport.post({0: own}, {0: received}, round=0)
        pending.wait()
        return items, int(received)


def test_a_gather_does_not_take_the_place_of_a_posted_message(ranks):
    assert ranks.run(gather_during_an_exchange, 2) == [([0, 1], 2), ([0, 1], 1)]


def control_transports(rank):
    first = control(4000)
    first.close()
    assert control(1) is first and first.timeout == 4000
    assert first.gather(rank) == [0, 1]
    with mock.patch.object(first, "_exchange_bytes", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        first.gather(rank)
    assert control() is not first
    return control().gather(rank)


def test_the_control_transport_lasts_until_a_call_is_interrupted(ranks):
    assert ranks.run(control_transports, 2) == [[0, 1]] * 2


def test_a_result_that_fails_on_one_rank_raises_on_all():
    def run(rank):
        assert gather_results(connect(), lambda: rank or None) == [None, 1]
        with pytest.raises(Disagreement if rank else ZeroDivisionError, match="division by zero"):
            gather_results(connect(), lambda: 1 / rank)

    run_ranks(run, 2, "loopback")


def regroup_late(rank):
    with closing(connect()) as transport, closing(RollCall(transport, 4.0)) as roll_call:
        _, store = roll_call.survivors(PeerLost("lost", rank=None, round=1))
        time.sleep(2 * roll_call.reach * (rank == 0))
        with closing(SurvivorsTransport(store, rank, 2, 4.0)) as survivors:
            return survivors.gather(rank)


def test_survivors_wait_longer_than_their_stores_timeout(ranks):
    assert ranks.run(regroup_late, 2) == [[0, 1]] * 2
