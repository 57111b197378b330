"""The slices of replicas travel in bounded pieces, each with its own wait."""

from unittest import mock

import pytest
import torch

from decent_opt.communication import DistributedTransport, Traffic, connect
from decent_opt.communication.message_thread import MessageThread
from decent_opt.sparse import late_transfers
from decent_opt.sparse.late_transfers import LateTransfers
from decent_opt.testing import run_ranks

PIECE = 100


def message(sender, receiver):
    """Return bytes whose number differs for each pair and direction. Rank 0 sends none."""
    generator = torch.Generator().manual_seed(10 * sender + receiver)
    return torch.randint(256, (sender * (350 + 111 * receiver),), dtype=torch.uint8, generator=generator)


def exchange(transport, post):
    """Run a reduction of two transfers, and return the sizes of the sends in each call of the method `post`."""
    peers = [peer for peer in range(transport.size) if peer != transport.rank]
    arrived = []

    def steps():
        for _ in range(2):
            receives = [(peer, torch.zeros_like(message(peer, transport.rank))) for peer in peers]
            yield [(peer, message(transport.rank, peer)) for peer in peers], receives
            arrived.extend(torch.equal(buffer, message(peer, transport.rank)) for peer, buffer in receives)

    with mock.patch.object(transport, post, wraps=getattr(transport, post)) as posted:
        transfers = LateTransfers(transport, mock.MagicMock())
        transfers.add(steps())
        transfers.finish()
    assert arrived == [True] * 2 * len(peers)
    return [list(map(len, call.args[0].values())) for call in posted.call_args_list]


def over_gloo(rank):
    transport = DistributedTransport()
    with mock.patch.object(late_transfers, "_MAX_PIECE_BYTES", PIECE):
        calls = exchange(transport, "post_beside_rounds")
    transport.close()
    return calls


def test_no_piece_exceeds_the_bound_over_torch_distributed(own_ranks):
    assert max(size for calls in own_ranks.run(over_gloo, 3) for sizes in calls for size in sizes) == PIECE


def test_only_a_few_pieces_are_in_flight_so_that_no_direction_starves():
    events = []
    pending = mock.Mock(wait=lambda: events.append(-1) or Traffic())
    transport = mock.Mock(spec=DistributedTransport, message_thread=MessageThread())
    transport.post_beside_rounds = lambda *_: events.append(1) or pending
    messages = [(1, torch.zeros(2**20, dtype=torch.uint8))]
    transfers = LateTransfers(transport, mock.MagicMock())
    transfers.add(iter([(messages, messages)]))
    transfers.finish()
    transport.message_thread.close()
    assert events == [1] * 4 + [-1, 1] * 12 + [-1] * 4


class Alone:
    """A subgroup without peers, whose calls must still match those of the other subgroups."""

    rank = 0
    size = 1

    def __init__(self, everyone):
        self.everyone = everyone
        self.post = everyone.post


def as_collectives(rank, last_is_alone):
    everyone = connect()
    if not last_is_alone:
        return exchange(everyone, "post")
    if rank == 2:
        return exchange(Alone(everyone), "post")
    return exchange(mock.Mock(spec=["post"], rank=rank, size=2, everyone=everyone, post=everyone.post), "post")


@pytest.mark.parametrize(("last_is_alone", "pieces"), [(False, 9), (True, 2)])
def test_all_ranks_post_equally_many_pieces_where_each_is_a_collective(monkeypatch, last_is_alone, pieces):
    monkeypatch.setattr(late_transfers, "_COLLECTIVE_BYTES", PIECE)
    calls = run_ranks(as_collectives, 3, "loopback", (last_is_alone,))
    assert list(map(len, calls)) == [2 * pieces] * 3
