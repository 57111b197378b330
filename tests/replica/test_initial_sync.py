"""The start-up broadcast skips what is equal already."""

from unittest import mock

import torch

from decent_opt.communication import connect
from decent_opt.replica.initial_sync import broadcast_differing_


def sync_one_differing_piece(rank):
    flat = torch.zeros(100)
    flat[95] = rank + 1
    transport = connect()
    with (
        mock.patch("decent_opt.replica.initial_sync._PIECE", 10),
        mock.patch.object(transport, "broadcast_", wraps=transport.broadcast_) as broadcast,
    ):
        names = broadcast_differing_(transport, {"flat": flat, "equal": torch.ones(3)}, 1000)
    transport.close()
    return names, float(flat[95]), sum(sent.numel() for call in broadcast.call_args_list for sent in call.args[0])


def test_only_the_differing_piece_of_a_large_tensor_is_sent(ranks):
    assert ranks.run(sync_one_differing_piece, 2) == [(["flat"], 1.0, 10)] * 2


def sync_complements(rank):
    pairs = {
        "indices": torch.tensor([[0, 5, 0], [-1, 5, -1]]),
        "counter": torch.tensor([7, -8]),
        "int32": torch.tensor([[0, 0], [-1, -1]], dtype=torch.int32),
        "packed mask": torch.tensor([[0] * 8, [255] * 8], dtype=torch.uint8),
    }
    transport = connect()
    broadcast_differing_(transport, {name: pair[rank] for name, pair in pairs.items()}, 1000)
    transport.close()
    return [name for name, pair in pairs.items() if not torch.equal(pair[rank], pair[0])]


def test_a_tensor_is_not_mistaken_for_its_bitwise_complement(ranks):
    assert ranks.run(sync_complements, 2) == [[], []]
