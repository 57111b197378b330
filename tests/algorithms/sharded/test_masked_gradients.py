"""The quantized reduce-scatter keeps the zeros of masked gradients."""

import pytest
import torch

from decent_opt.algorithms.sharded.reduce_scatter import Gradient
from tests.algorithms.sharded.connected import LAYOUTS, on_hosts
from tests.helpers.masks import MASKS, zeros_of

SHAPE = (97, 300)  # shards end inside rows


def reduce_masked(rank, collectives, sent):
    generator = torch.Generator().manual_seed(rank)
    gradients = [torch.randn(SHAPE, generator=generator) * ~zeros_of(mask, *SHAPE) for mask in MASKS]
    shards = [gradient.flatten().tensor_split(collectives.group.size) for gradient in gradients]
    named = [Gradient(mask, SHAPE, parts, torch.float32) for mask, parts in zip(MASKS, shards, strict=True)]
    collectives.gradients.reduce_(named, 1.0, hold=False)
    return [parts[rank] for parts in shards]


@pytest.mark.parametrize("hosts", LAYOUTS[:2], ids=str)
@pytest.mark.parametrize("bits", [2, 3, 4])
def test_elements_that_are_zero_on_all_ranks_stay_zero(hosts, bits):
    results = on_hosts(hosts, reduce_masked, lambda rank: {"bits": bits})
    for mask, shards in zip(MASKS, zip(*results, strict=True), strict=True):
        assert torch.equal(torch.cat(shards).view(SHAPE) == 0, zeros_of(mask, *SHAPE)), mask
