"""The start-up broadcast skips what is equal already."""

from unittest import mock

import torch

from decent_opt.communication import connect
from decent_opt.state.initial_sync import broadcast_differing_


def sync_one_differing_piece(rank):
    flat = torch.zeros(100)
    flat[95] = rank + 1
    transport = connect()
    with (
        mock.patch("decent_opt.state.initial_sync._PIECE", 10),
        mock.patch.object(transport, "broadcast_", wraps=transport.broadcast_) as broadcast,
    ):
        names = broadcast_differing_(transport, {"flat": flat, "equal": torch.ones(3)}, 1000)
    transport.close()
    return names, float(flat[95]), sum(sent.numel() for call in broadcast.call_args_list for sent in call.args[0])


def test_only_the_differing_piece_of_a_large_tensor_is_sent(ranks):
    assert ranks.run(sync_one_differing_piece, 2) == [(["flat"], 1.0, 10)] * 2
