"""Messages reach the other ranks of a host through shared memory, and over the transport where that is impossible."""

from __future__ import annotations

import os
import sys
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from decent_opt.communication import connect, host_broadcast
from decent_opt.communication.host_broadcast import MIN_SHARED_BYTES, HostBroadcast
from decent_opt.integrations.ddp import decentralize, host_groups
from decent_opt.testing import RankPool, run_ranks, seeded

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs memfd_create")

LENGTHS = (3 * MIN_SHARED_BYTES + 1, MIN_SHARED_BYTES, 100, 2 * MIN_SHARED_BYTES)
SOURCES = (0, 0, 1, 2)


def posted_bytes(post: mock.Mock) -> int:
    return sum(message.nbytes for call in post.call_args_list for message in call.args[0].values())


def forward(rank: int) -> int:
    """Broadcast some messages, and return the bytes that this rank has sent over the transport."""
    transport = connect()
    host = HostBroadcast(transport)
    with mock.patch.object(transport, "post", wraps=transport.post) as post:
        for length, source in zip(LENGTHS, SOURCES, strict=True):
            expected = torch.randint(256, (length,), dtype=torch.uint8, generator=torch.Generator().manual_seed(length))
            message = expected.clone() if rank == source else torch.zeros_like(expected)
            host.broadcast_(message, source, round=0)
            assert torch.equal(message, expected)
    return posted_bytes(post)


def test_only_signals_and_short_messages_use_the_transport() -> None:
    setup = 6 * (24 + 1)  # each of six ordered pairs: a file's address, and whether all could be opened
    assert sum(run_ranks(forward, 3, "loopback")) == setup + 3 * 4 + 2 * 100


def test_all_ranks_use_the_transport_if_one_cannot_create_its_file(caplog: pytest.LogCaptureFixture) -> None:
    failures = [-1]

    def create(token: int, plain: Any = host_broadcast._create) -> int:
        try:
            return failures.pop()
        except IndexError:
            return plain(token)

    with mock.patch.object(host_broadcast, "_create", create):
        assert sum(run_ranks(forward, 3, "loopback")) == 6 * (24 + 1) + 2 * sum(LENGTHS)
    assert caplog.text.count("cannot share memory") == 1


def test_files_do_not_need_pythons_memfd_create_and_are_not_inherited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)  # as in conda-forge's Python
    file = host_broadcast._create(token=1)
    assert not os.get_inheritable(file)
    os.close(file)


def test_a_file_with_another_name_is_not_opened() -> None:
    file = host_broadcast._create(token=1)
    assert host_broadcast._open(os.getpid(), file, token=2) == -1
    os.close(file)


def train_on_hosts(rank: int, shared_from: int) -> tuple[Tensor, int, int]:
    """Return the parameters, and the bytes that were sent inside the host and between the hosts."""
    with seeded(0):
        model = nn.Linear(256, 256)
    base = torch.optim.AdamW(model.parameters(), lr=0.01)
    hosts = host_groups(2)
    ddp = DistributedDataParallel(model, process_group=hosts.intra_node)
    optimizer = decentralize(ddp, base, hosts=hosts, algorithm="onebit", timeout=60)
    _, intra_node = optimizer.rounds.transports
    with (
        mock.patch.object(host_broadcast, "MIN_SHARED_BYTES", shared_from),
        mock.patch.object(intra_node, "post", wraps=intra_node.post) as post,
    ):
        for step in range(5):
            generator = torch.Generator().manual_seed(10 * step + rank // 2)
            for parameter in model.parameters():
                parameter.grad = torch.randn(parameter.shape, generator=generator)
            optimizer.step()
            if rank == 1:
                optimizer.state_dict()  # alone, while the others are at the barrier
            dist.barrier()
        optimizer.rounds.finish_round()
    across = optimizer.monitor.totals["gossip"].bytes_sent
    optimizer.close()
    return model.weight.detach(), posted_bytes(post), across


def test_hosts_train_identically_either_way_and_one_rank_can_save_alone(ranks: RankPool) -> None:
    shared, inside, across = zip(*ranks.run(train_on_hosts, 4, (1,)), strict=True)
    forwarded, inside_before, _ = zip(*ranks.run(train_on_hosts, 4, (2**40,)), strict=True)
    assert all(map(torch.equal, shared, forwarded))
    assert torch.equal(shared[0], shared[1]) and torch.equal(shared[2], shared[3])
    assert 500 * sum(inside) < sum(across) <= sum(inside_before)
