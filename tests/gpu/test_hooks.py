"""The hooks of compressed gradients and of m/n blocks, with DDP over NCCL."""

from functools import partial
from unittest import mock

import pytest
import torch
from emulated_gpu.activation import is_active
from emulated_gpu.checks import counted

from decent_opt.integrations.ddp_blocks import BlockSparseState, block_sparse_hook
from decent_opt.integrations.ddp_compressed import CompressedState, compressed_hook
from decent_opt.native import gpu
from tests.gpu.frameworks import HostRunsAhead, ddp, on_hosts
from tests.helpers.combinations import quick

HOOKS = {
    "signs": (lambda model: CompressedState("sign", model=model), compressed_hook),
    "int8": (lambda model: CompressedState("int8", model=model), compressed_hook),
    "top k": (lambda model: CompressedState("topk:share=0.1", model=model), compressed_hook),
    "blocks": (lambda model: BlockSparseState(0.25, "error_feedback", model=model), block_sparse_hook),
    "server": (lambda model: BlockSparseState(0.25, aggregation="server", model=model), block_sparse_hook),
}


def with_hook(kind, **settings):
    return ddp(*HOOKS[kind], **settings)


@pytest.mark.gpu
@pytest.mark.parametrize("kind", quick(["blocks"], HOOKS))
def test_gradients_match_cpu_and_the_host_does_not_wait(ranks, kind):
    found = on_hosts(ranks, partial(with_hook, kind, around=HostRunsAhead()), (0, 1, 2))
    expected = on_hosts(ranks, partial(with_hook, kind, device="cpu"), (0, 1, 2), "gloo")
    # A real GPU rounds the backward pass differently.
    torch.testing.assert_close(found, expected, rtol=1e-5, atol=1e-6 if is_active() else 1e-4)


def launches_of_signs(layers):
    launches = []

    def hook(state, bucket):
        with counted() as counts, mock.patch.object(gpu, "kernel") as kernel:  # Interpreting them would be slow.
            future = compressed_hook(state, bucket)
        launches.append(counts.launches + kernel.call_count)
        return future

    ddp(HOOKS["signs"][0], hook, layers=layers, bucket_cap_mb=1)
    return launches[-1]


@pytest.mark.emulated
def test_signs_take_as_many_launches_for_many_parameters_as_for_few(ranks):
    pytest.importorskip("triton")
    few, many = (on_hosts(ranks, partial(launches_of_signs, layers), kernels="triton")[0] for layers in (2, 20))
    assert few == many < 100
