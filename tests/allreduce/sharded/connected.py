"""The sharded collectives of ranks that are threads."""

import torch

from decent_opt.allreduce.sharded.group import ShardGroup
from decent_opt.allreduce.sharded.layout import BufferLayout, Gradient
from decent_opt.communication import LoopbackTransport, LoopbackWorld, connect
from decent_opt.config import DecentConfig
from decent_opt.exchange.sharded import ShardedCollectives
from decent_opt.exchange.state import ExchangeState
from decent_opt.testing import run_ranks

TWO_BY_TWO = [[0, 1], [2, 3]]
LAYOUTS = [TWO_BY_TWO, [[0], [1], [2]], [[0, 3], [1, 4], [2, 5]], [[0, 1, 2], [3]], [[0], [1, 2, 3], [4, 5]]]


def collectives_on(hosts, host, **options):
    def connect_to(members=None, **_):
        return connect() if members is None else host.of_its_own()

    config = DecentConfig(algorithm="allreduce", **options)
    group = ShardGroup(hosts, connect(), connect_to)
    return ShardedCollectives(config, ExchangeState(config.bits, config.lossless)).add(group)


def reduce(collectives, tensors, sizes_of, scale=1.0, hold=False):
    """Reduce whole gradients, given by their keys, and return this rank's shard of each."""
    dtype = next(iter(tensors.values())).dtype
    gradients = [Gradient(key, tuple(tensor.shape), tuple(sizes_of(key)), dtype) for key, tensor in tensors.items()]
    layout = BufferLayout.packed(gradients, dtype)
    shards = [tensor.flatten().split(sizes_of(key)) for key, tensor in tensors.items()]
    buffer = torch.cat([shard for row in zip(*shards, strict=True) for shard in row])
    own = layout.row(buffer, collectives.group.rank)
    collectives.gradients.reduce_(layout, buffer, own, scale, hold)
    return {key: own[slice(*span)] for key, span in zip(tensors, layout.spans(collectives.group.rank), strict=True)}


def on_hosts(hosts, work, options=lambda rank: {}):
    """Return `work(rank, collectives, sent)` of every rank, where `sent()` counts the bytes since its last call."""

    worlds = [LoopbackWorld(len(ranks)) for ranks in hosts]

    def run(rank):
        (world, ranks), *_ = (pair for pair in zip(worlds, hosts, strict=True) if rank in pair[1])
        world.turns = connect().world.turns
        collectives = collectives_on(hosts, LoopbackTransport(world, ranks.index(rank)), **options(rank))
        meter = collectives.weights._meter
        return work(rank, collectives, lambda: sum(meter.end_step().traffic.sent.values()))

    return run_ranks(run, sum(map(len, hosts)), backend="loopback")
