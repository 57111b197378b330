"""The placeholders that stand in for ZeRO-3's all-gathers at start-up, compared with those all-gathers."""

import torch
from torch import nn

from decent_opt.integrations._internal.deepspeed.broadcasts import gather_as_zeros
from tests.integrations.deepspeed.sharded_engines import BF16, build


def cast_data(module):
    module.weight.data = module.weight.data.float()


def gather_after_casts(rank):
    layer = build(3, None, **BF16).module.hidden
    for cast in (nn.Module.float, nn.Module.half, nn.Module.double, cast_data):
        found = []
        for gather in (lambda weight: weight.all_gather(), gather_as_zeros):
            cast(layer)
            gather(layer.weight)
            found.append(torch.zeros_like(layer.weight))
            layer.weight.partition()
        torch.testing.assert_close(*found)


def test_a_placeholder_has_the_dtype_of_the_all_gather_after_a_cast(deepspeed_ranks):
    deepspeed_ranks.run(gather_after_casts, 4, timeout=200)
