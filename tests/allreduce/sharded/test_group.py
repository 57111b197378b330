"""All ranks make a shard group's connections at the same points. Only processes wait for each other when they do."""

from datetime import timedelta
from functools import partial

import torch
import torch.distributed as dist

from decent_opt.allreduce.sharded.group import ShardGroup
from decent_opt.communication.distributed import DistributedTransport
from decent_opt.config import DecentConfig
from decent_opt.exchange.sharded import ShardedCollectives
from decent_opt.exchange.state import ExchangeState
from decent_opt.testing import run_ranks
from tests.allreduce.sharded.connected import reduce


def connected():
    connect = partial(DistributedTransport, None, 20)
    config = DecentConfig(algorithm="allreduce")
    group = ShardGroup([[0, 1], [2]], connect(cpu_only=True), connect)
    return ShardedCollectives(config, ExchangeState(config.bits, config.lossless)).add(group)


def sum_in_a_later_group(rank):
    collectives = connected()
    collectives.weights.gather_(torch.ones(12), [(0, 4)])
    total = reduce(collectives, {0: torch.ones(3)}, lambda _: [1, 1, 1])[0]
    later = dist.new_group([0, 1, 2], timeout=timedelta(seconds=20), use_local_synchronization=True)
    dist.all_reduce(total, group=later)
    return total.item()


def test_a_rank_that_is_alone_on_its_host_names_later_groups_as_the_others_do():
    assert run_ranks(sum_in_a_later_group, 3) == [9] * 3


def post_buckets_with_one_owner(rank):
    collectives = connected()
    shards = {}
    for owner in range(3):
        shards |= reduce(collectives, {owner: torch.ones(4)}, lambda key: [4 * (r == key) for r in range(3)], hold=True)
        collectives.gradients.post_held([owner])
    return sum((part for _, part in collectives.gradients.send_held()), shards[rank]).tolist()


def test_a_rank_without_a_message_takes_part_in_the_first_background_send():
    assert run_ranks(post_buckets_with_one_owner, 3) == [[3] * 4] * 3
