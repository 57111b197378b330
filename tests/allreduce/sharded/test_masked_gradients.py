"""The quantized reduce-scatter keeps the zeros of masked gradients."""

import pytest
import torch

from tests.allreduce.sharded.connected import LAYOUTS, on_hosts, reduce
from tests.helpers.masks import MASKS, zeros_of

SHAPE = (97, 300)  # shards end inside rows


def reduce_masked(rank, collectives, sent):
    generator = torch.Generator().manual_seed(rank)
    sizes = [len(shard) for shard in torch.empty(SHAPE).flatten().tensor_split(collectives.group.size)]
    for hold in (True, False):
        gradients = {mask: torch.randn(SHAPE, generator=generator) * ~zeros_of(mask, *SHAPE) for mask in MASKS}
        shards = reduce(collectives, gradients, lambda _: sizes, hold=hold)
    return list(shards.values())


@pytest.mark.parametrize("hosts", LAYOUTS[:2], ids=str)
@pytest.mark.parametrize("bits", [2, 3, 4])
def test_elements_that_are_zero_on_all_ranks_stay_zero(hosts, bits):
    results = on_hosts(hosts, reduce_masked, lambda rank: {"bits": bits})
    for mask, shards in zip(MASKS, zip(*results, strict=True), strict=True):
        assert torch.equal(torch.cat(shards).view(SHAPE) == 0, zeros_of(mask, *SHAPE)), mask
