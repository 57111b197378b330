"""What the sharded collectives and local steps ask of NCCL inside a host, under the real frameworks."""

from contextlib import nullcontext
from functools import partial
from graphlib import TopologicalSorter
from itertools import pairwise
from typing import NamedTuple
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from emulated_gpu.nccl import Communicator
from torch.nn.parallel import DistributedDataParallel

from decent_opt.allreduce.sharded import host, messages
from decent_opt.communication import side_stream
from decent_opt.communication.groups import HOST_CHANNELS
from decent_opt.integrations.ddp import decentralize
from decent_opt.local_steps import host_gradients
from tests.gpu.frameworks import (
    batches,
    flat,
    fsdp1,
    fsdp2,
    launched,
    network,
    no_waits,
    on_hosts,
    relative_error,
    zero,
)
from tests.helpers.combinations import quick

pytestmark = pytest.mark.emulated
ENGINES = {"FSDP2": fsdp2, "FSDP1": fsdp1, **{f"ZeRO-{stage}": partial(zero, stage) for stage in (1, 2, 3)}}
TWO_BY_TWO = (0, 0, 1, 1)
TWO_BY_FOUR = (0, 0, 0, 0, 1, 1, 1, 1)
INTERLEAVED = (0, 1, 0, 1)
THREE_UNEQUAL = (0, 0, 0, 1, 2, 2)


class Call(NamedTuple):
    """An operation on a communicator. `peers` are the global ranks of its sends and receives."""

    communicator: str
    members: tuple[int, ...]
    channels: int | None
    name: str
    peers: tuple[int, ...]


def with_calls(train):
    """Return `train()`, and its calls of NCCL. Small batches make the pipelines longer than their buffers."""
    calls = []

    def record(communicator, operations, is_batch, run=Communicator.run):
        options = communicator.options
        members = tuple(options.global_ranks_in_group or range(dist.get_world_size()))
        peers = tuple(members[peer] for name, _, _, peer, _ in operations if name in ("send", "recv"))
        calls.append(
            Call(options.group_name, members, getattr(options.config, "max_ctas", None), operations[0][0], peers)
        )
        run(communicator, operations, is_batch)

    with mock.patch.object(Communicator, "run", record), mock.patch.object(messages, "PIECE_ELEMENTS", 32):
        return train(), calls


def assert_one_order(calls_by_rank):
    """Check that one order of all collectives agrees with every rank's, as NCCL requires."""
    order = TopologicalSorter()
    for calls in calls_by_rank:
        names = [call.communicator for call in calls if not call.peers]
        for earlier, later in pairwise((name, names[:index].count(name)) for index, name in enumerate(names)):
            order.add(later, earlier)
    order.prepare()


@pytest.mark.parametrize(
    ("engine", "hosts"),
    quick(
        [("FSDP2", TWO_BY_TWO), ("ZeRO-2", TWO_BY_TWO)],
        [
            *((engine, TWO_BY_TWO) for engine in ("FSDP2", "FSDP1", "ZeRO-2", "ZeRO-3")),
            *((engine, TWO_BY_FOUR) for engine in ("FSDP2", "ZeRO-1", "ZeRO-2", "ZeRO-3")),
            ("FSDP2", INTERLEAVED),
            ("ZeRO-3", THREE_UNEQUAL),
        ],
    ),
    ids=str,
)
def test_no_data_is_sent_point_to_point_inside_a_host(ranks, engine, hosts):
    train = partial(with_calls, partial(launched, ENGINES[engine], lossless=True))
    results, calls_by_rank = zip(*on_hosts(ranks, train, hosts), strict=True)
    # Only the order of sums differs, which ZeRO makes in bf16.
    assert relative_error(torch.cat(results, 1), torch.cat(on_hosts(ranks, ENGINES[engine], hosts), 1)) < 0.02
    assert_one_order(calls_by_rank)
    for rank, calls in enumerate(calls_by_rank):
        assert all(hosts[peer] != hosts[rank] for call in calls for peer in call.peers)
        inside = [call for call in calls if {hosts[member] for member in call.members} == {hosts[rank]}]
        assert {call.channels for call in inside} == ({HOST_CHANNELS} if hosts.count(hosts[rank]) > 1 else set())
        if hosts in (TWO_BY_TWO, TWO_BY_FOUR) and engine not in ("ZeRO-1", "ZeRO-2"):
            assert {call.name for call in inside} == {"all_gather", "reduce_scatter"}


def overlapping_work():
    """Return the purposes of each pair of works of which the second starts before the first is waited for."""
    pending = {}
    pairs = set()

    def start(work, purpose, *arguments, plain=side_stream.SideWork.__init__):
        pairs.update((earlier, purpose) for earlier in pending.values())
        pending[work] = purpose
        plain(work, purpose, *arguments)

    def wait(work, plain=side_stream.SideWork.wait):
        purpose = pending.get(work)
        if purpose is not None:  # A stream runs in order.
            for earlier in list(pending)[: list(pending).index(work) + 1]:
                if pending[earlier] == purpose:
                    del pending[earlier]
        plain(work)

    with (
        mock.patch.multiple(side_stream.SideWork, __init__=start, wait=wait),
        mock.patch.object(host, "STAGE_BYTES", 1),
    ):
        with_calls(partial(launched, fsdp2, micro_batches=2))
    assert not pending
    return pairs


def test_the_network_overlaps_with_the_copies_the_codec_and_the_sums_inside_the_host(ranks):
    network = "gradients between hosts"
    for pairs in on_hosts(ranks, overlapping_work, TWO_BY_TWO):
        assert {("sums inside the host", network), ("copies of held gradients", network), (network, network)} <= pairs


def local_steps(device):
    """Return the weights after six steps of `cpd`. In one, rank 1 runs no backward pass, so the step has to average."""
    model = DistributedDataParallel(network(layers=4).to(device))
    optimizer = decentralize(model, torch.optim.SGD(model.parameters(), 0.1), algorithm="cpd", period=8)
    with mock.patch.object(host_gradients, "BUCKET_BYTES", 1):
        for step, (first, last) in enumerate([*batches(model.module[0].weight)] * 2):
            with no_waits() if step >= 4 and device == "cuda" else nullcontext():
                with model.no_sync():
                    model(first).square().mean().backward()
                if (dist.get_rank(), step) != (1, 4):
                    model(last).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
    optimizer.close()
    return flat(model.parameters()).cpu()


@pytest.mark.parametrize(
    ("hosts", "backend"),
    quick(
        [((0, 0, 1), "nccl"), ((0, 0, 1), "nccl-lazy")],
        [((0, 0, 1), "nccl"), ((0, 0, 1), "nccl-lazy"), (TWO_BY_TWO, "nccl"), (TWO_BY_TWO, "gloo")],
    ),
)
def test_hosts_sum_their_gradients_without_waiting_for_the_gpu(ranks, hosts, backend):
    found = on_hosts(ranks, partial(with_calls, partial(local_steps, "cuda")), hosts, backend)
    results, calls_by_rank = zip(*found, strict=True)
    assert_one_order(calls_by_rank)
    torch.testing.assert_close(list(results), on_hosts(ranks, partial(local_steps, "cpu"), hosts, "gloo"))
    if backend != "gloo":  # Eight tensors in each of six steps, the first connection, and one flag for an overflow.
        assert sum(call.channels == HOST_CHANNELS for call in calls_by_rank[0]) == 8 * 6 + 2
