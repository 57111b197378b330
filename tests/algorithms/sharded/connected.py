"""The sharded collectives of ranks that are threads."""

from decent_opt.algorithms.gradient_allreduce.quantized import QuantizedAllReduce
from decent_opt.algorithms.sharded.collectives import ShardedCollectives
from decent_opt.algorithms.sharded.group import ShardGroup
from decent_opt.communication import connect
from decent_opt.config import DecentConfig
from decent_opt.testing import run_ranks

TWO_BY_TWO = [[0, 1], [2, 3]]
LAYOUTS = [TWO_BY_TWO, [[0], [1], [2]], [[0, 3], [1, 4], [2, 5]], [[0, 1, 2], [3]], [[0], [1, 2, 3], [4, 5]]]


def collectives_on(hosts, **options):
    config = DecentConfig(algorithm="allreduce", **options)
    group = ShardGroup(hosts, connect(), connect)
    return ShardedCollectives(config, QuantizedAllReduce.of_one_replica(config), "a test").add(group)


def on_hosts(hosts, work, options=lambda rank: {}):
    """Return `work(rank, collectives, sent)` of every rank, where `sent()` counts the bytes since its last call."""

    def run(rank):
        collectives = collectives_on(hosts, **options(rank))
        meter = collectives.weights._meter
        return work(rank, collectives, lambda: sum(meter.end_step().traffic.sent.values()))

    return run_ranks(run, sum(map(len, hosts)), backend="loopback")
