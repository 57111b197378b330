"""The connections of a shard group leave a script's own process groups usable."""

from datetime import timedelta
from functools import partial

import torch
import torch.distributed as dist

from decent_opt.algorithms.gradient_allreduce.quantized import QuantizedAllReduce
from decent_opt.algorithms.sharded.collectives import ShardedCollectives
from decent_opt.algorithms.sharded.group import ShardGroup
from decent_opt.communication.distributed import DistributedTransport
from decent_opt.config import DecentConfig
from decent_opt.testing import run_ranks
from tests.algorithms.sharded.connected import reduce


def sum_in_a_later_group(rank):
    connect = partial(DistributedTransport, None, 20)
    config = DecentConfig(algorithm="allreduce")
    group = ShardGroup([[0, 1], [2]], connect(cpu_only=True), connect)
    collectives = ShardedCollectives(config, QuantizedAllReduce.of_one_replica(config), "a test").add(group)
    collectives.weights.gather_(torch.ones(12), [(0, 4)])
    total = reduce(collectives, {0: torch.ones(3)}, lambda _: [1, 1, 1])[0]
    later = dist.new_group([0, 1, 2], timeout=timedelta(seconds=20), use_local_synchronization=True)
    dist.all_reduce(total, group=later)
    return total.item()


def test_a_rank_that_is_alone_on_its_host_names_later_groups_as_the_others_do():
    assert run_ranks(sum_in_a_later_group, 3) == [9] * 3
