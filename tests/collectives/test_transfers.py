"""On a long link, buckets share their transfers. The results and the bytes are those of a short link."""

from functools import partial
from unittest import mock

import pytest
import torch

from decent_opt.allreduce.sharded import messages
from decent_opt.allreduce.sharded.layout import BufferLayout, FlatPart
from decent_opt.collectives.meter import Meter
from decent_opt.collectives.transfers import MAX_COPIED_BYTES, TransferQueue
from decent_opt.communication import Traffic, connect, transfer_sizes
from decent_opt.exchange.allreduce import QuantizedAllReduce
from decent_opt.testing import run_ranks
from tests.allreduce.sharded.connected import LAYOUTS, on_hosts
from tests.helpers.long_link import link


def assert_same(actual, expected):
    for (values, nbytes, _), (expected_values, expected_bytes, _) in zip(actual, expected, strict=True):
        assert torch.equal(values, expected_values)
        assert nbytes == expected_bytes


def all_reduce(buckets, lossless, rank):
    allreduce = QuantizedAllReduce(connect(), bucket_bytes=20_000)
    allreduce.state.lossless = lossless
    values = torch.randn(2 * buckets, 33, 65, generator=torch.Generator().manual_seed(rank))
    with mock.patch.object(allreduce.transport, "post", wraps=allreduce.transport.post) as post:
        allreduce.average_(list(values))
    return values, allreduce.meter.costs.traffic.sent, post.call_count


@pytest.mark.parametrize("buckets", [1, 9])
@pytest.mark.parametrize(("workers", "lossless", "transfers"), [(2, False, 1), (3, False, 2), (3, True, 2)])
def test_an_all_reduce_takes_one_transfer_per_stage(buckets, workers, lossless, transfers):
    run = partial(run_ranks, partial(all_reduce, buckets, lossless), workers, backend="loopback")
    expected = run()
    assert expected[0][2] == buckets * transfers
    with link(0.04):
        assert_same(actual := run(), expected)
    assert actual[0][2] == transfers
    with link(0.04, max_bytes=5000):
        assert_same(run(), expected)


def reduce_scatter(buckets, defers, rank, collectives, sent):
    group = collectives.group
    width = 7200 // group.size
    values = torch.randn(buckets, 7200, generator=torch.Generator().manual_seed(rank))
    outputs = torch.empty(buckets, width)
    complete = []
    with mock.patch.object(group.gradients, "post", wraps=group.gradients.post) as post:
        for index, output in enumerate(outputs):
            parts = [FlatPart((index, 0), 0, (70, 64)), FlatPart((index, 1), 4500, (99,))]  # The last row is empty.
            layout = BufferLayout.flat(parts, group.size, width, torch.float32)
            then = (lambda output=output: complete.append(output.clone())) if defers else None
            collectives.gradients.reduce_(layout, values[index], output, 0.5, hold=False, then=then)
            values[index] = torch.nan
        collectives.gradients.finish()
    assert not collectives.gradients.is_holding
    return torch.stack(complete) if defers else outputs, sent(), post.call_count


@pytest.mark.parametrize("hosts", LAYOUTS, ids=str)
def test_a_reduce_scatter_takes_one_transfer_for_all_buckets_and_hosts(hosts, monkeypatch):
    monkeypatch.setattr(messages, "PIECE_ELEMENTS", 256)
    expected = on_hosts(hosts, partial(reduce_scatter, 3, False))
    for defers, transfers in ((True, 1), (False, 3)):
        with link(0.04):
            assert_same(actual := on_hosts(hosts, partial(reduce_scatter, 3, defers)), expected)
        assert {count for *_, count in actual} == {transfers}
    with link(0.04, max_bytes=1100):
        assert_same(on_hosts(hosts, partial(reduce_scatter, 3, True)), expected)


def sizes_of_transfers(buckets, total, in_flight):
    transport = mock.Mock(**{"post.return_value.wait.return_value": Traffic()})
    queue = TransferQueue(lambda: transport, Meter(), in_flight)
    message = torch.zeros(total // buckets, dtype=torch.uint8)
    for _ in range(2):  # The first pass learns the total.
        transport.post.reset_mock()
        for _ in range(buckets):
            queue.add(iter([([(1, message)], [])]), len(message), message.device)
            queue.send_if_due()
        queue.finish()
    return [len(call.args[0][1]) for call in transport.post.call_args_list]


def test_transfers_depend_on_the_bytes_and_end_small():
    for buckets in (100, 1000):
        sizes = sizes_of_transfers(buckets, total=100_000, in_flight=1000)
        assert 10 <= len(sizes) <= 14
        assert sizes[-1] <= 1000


def test_transfers_are_bounded(monkeypatch):
    monkeypatch.setattr(transfer_sizes, "MAX_TRANSFER_BYTES", 2500)
    assert max(sizes_of_transfers(100, total=100_000, in_flight=1e9)) == 2000


def test_copies_of_gradients_do_not_pile_up_behind_small_messages():
    transport = mock.Mock(**{"post.return_value.wait.return_value": Traffic()})
    queue = TransferQueue(lambda: transport, Meter(), 1e9)
    message = torch.zeros(8, dtype=torch.uint8)
    copies = []
    for index in range(12):
        copies.append(index)
        queue.add(iter([([(1, message)], [])]), len(message), message.device)
        queue.then(partial(copies.remove, index), MAX_COPIED_BYTES // 4)
        assert len(copies) == (index + 1) % 4
