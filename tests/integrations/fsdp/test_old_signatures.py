"""The collectives of torch 2.8 and its pre-releases, which call `torch.distributed` directly."""

from unittest import mock

import torch.distributed as dist
from torch.distributed.fsdp._fully_shard import _fsdp_collectives

from decent_opt.integrations._internal.fsdp.collectives import call_with_collective, divide_factor_of


def test_a_reduction_that_a_hook_starts_inside_ours_is_left_alone():
    def reduce(arguments):
        _fsdp_collectives.dist.reduce_scatter_tensor(output="shard", input="gradients", op="AVG")
        _fsdp_collectives.dist.reduce_scatter_tensor(output="other shard", input="other gradients", op="SUM")

    ours = mock.Mock()
    with mock.patch.object(dist, "reduce_scatter_tensor") as plain:
        call_with_collective(reduce, {}, "reduce_scatter_comm", ours)
    ours.assert_called_once_with(output_tensor="shard", input_tensor="gradients", op="AVG")
    plain.assert_called_once_with(output="other shard", input="other gradients", op="SUM")
    assert _fsdp_collectives.dist is dist


def test_the_divide_factor_may_be_part_of_the_operation():
    assert divide_factor_of({"reduce_scatter_reduce_op": None}) is None
    assert divide_factor_of({"reduce_scatter_reduce_op": dist._make_nccl_premul_sum(1 / 8)}) == 8
