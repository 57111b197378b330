"""The DDP hook, HSDP's all-reduce and the local-step methods run without a race or a use after free."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from decent_opt import Decentralized
from decent_opt.algorithms.gradient_allreduce.quantized import QuantizedAllReduce
from decent_opt.algorithms.onebit import second_moment_sync, whole_moments
from decent_opt.communication import connect
from decent_opt.communication.loopback import Turns
from decent_opt.config.default_exchange import DEFAULT_EXCHANGE
from decent_opt.integrations._internal.fsdp.replicate_group import QuantizedReplicateGroup
from decent_opt.integrations.ddp_quantized import QuantizedState, quantized_hook
from decent_opt.native import gpu
from tests.gpu.checking import run_checked
from tests.gpu.fake import fake_cuda, fake_triton, inner, to_cuda
from tests.gpu.hook_training import bucket_of
from tests.helpers.combinations import quick

pytestmark = pytest.mark.skipif(torch.cuda.is_available(), reason="needs the fake device")
SHAPE = torch.Size([16, 64])


@pytest.fixture
def kernels(request: pytest.FixtureRequest) -> Iterator[None]:
    # Without the self-tests, which are slow, and whose host synchronizations could hide a race.
    if request.param == "triton":
        pytest.importorskip("triton")
        choice = fake_triton(self_test=False)
    else:
        choice = mock.patch.object(gpu, "usable", return_value=False)
    with fake_cuda(), choice:
        yield


def gradient(rank: int, step: int) -> Tensor:
    return torch.randn(SHAPE.numel(), generator=torch.Generator().manual_seed(10 * step + rank))


def assert_is_mean(results: list[Tensor], step: int) -> None:
    mean = sum(gradient(rank, step) for rank in range(len(results))) / len(results)
    assert all(torch.equal(result, results[0]) for result in results)
    assert (results[0] - mean).norm() < 0.2 * mean.norm()  # at most two quantizations, each with an error of about 0.1


@pytest.mark.parametrize(
    ("kernels", "hosts", "host_size"),
    quick([("torch", 2, 2)], [("torch", 2, 2), ("torch", 3, 1), ("triton", 2, 2)]),
    indirect=["kernels"],
)
def test_ddp_hook(kernels: None, hosts: int, host_size: int) -> None:
    def work(rank: int) -> Tensor:
        world = connect()
        first = rank - rank % host_size
        across = world.subgroup(range(rank % host_size, world.size, host_size))
        inside = world.subgroup(range(first, first + host_size))
        state = QuantizedState.around(QuantizedAllReduce(across, intra_node=inside))
        buffers = to_cuda(torch.zeros(2, SHAPE.numel()))
        for step in range(2):
            futures = []
            for index, buffer in enumerate(buffers):
                buffer.copy_(to_cuda(gradient(rank, step)))
                futures.append(quantized_hook(state, bucket_of([torch.empty(SHAPE)], buffer, index, 2)))
            result = sum(future.wait() for future in futures) / 2
        return inner(result)

    assert_is_mean(run_checked(work, hosts * host_size), step=1)


@pytest.mark.parametrize("kernels", quick(["triton"], ["torch", "triton"]), indirect=True)
def test_hsdp(kernels: None) -> None:
    """The streams and the lifetime of the buffers are those of FSDP2's `foreach_reduce`."""
    parameter = mock.Mock(sharded_size=SHAPE, padded_sharded_param_size=SHAPE, sharded_param=torch.empty(0))

    def work(rank: int) -> Tensor:
        allreduce = QuantizedAllReduce(connect())
        group = QuantizedReplicateGroup(allreduce, mock.Mock())
        reduce_scatter_stream = torch.cuda.Stream()
        all_reduce_stream = torch.cuda.Stream()

        def reduce(parameters: Any, unsharded: Tensor) -> Tensor:
            reduce_scatter_stream.wait_stream(torch.cuda.current_stream())
            with torch.cuda.stream(reduce_scatter_stream):
                shard = unsharded.clone()
            all_reduce_stream.wait_stream(reduce_scatter_stream)
            with torch.cuda.stream(all_reduce_stream):
                group.all_reduce(parameters, shard, group=group, op=dist.ReduceOp.AVG)
            return shard

        for step in range(2):
            unsharded = to_cuda(gradient(rank, step))
            shards = [group.reduce_gradients(reduce, [parameter], unsharded) for _ in range(2)]
            torch.cuda.current_stream().wait_stream(all_reduce_stream)
            allreduce.end_step()
            result = sum(shards) / 2
            # FSDP2 waits only before this stream's next allocation, but the checker needs the wait before the free.
            reduce_scatter_stream.wait_stream(torch.cuda.current_stream())
            del shards
        return inner(result)

    assert_is_mean(run_checked(work, 2), step=1)


METHODS: dict[str, tuple[int, dict[str, Any]]] = {
    "1-bit": (3, {"waiting_rounds": 1}),
    "1-bit, direct": (2, {"waiting_rounds": 1}),
    "neighbors": (2, {**DEFAULT_EXCHANGE}),
    "neighbors over NCCL": (2, {**DEFAULT_EXCHANGE, "message_path": "device"}),
    "dense": (2, {"period": 2}),
    "dense, overlapped": (2, {"period": 2, "overlap_steps": 1}),
}


@pytest.mark.parametrize(
    ("kernels", "method"),
    quick([("torch", "1-bit")], [*itertools.product(["torch"], METHODS), ("triton", "1-bit")]),
    indirect=["kernels"],
)
def test_local_steps(kernels: None, method: str) -> None:
    """With the 1-bit sync, the steps include blocking and overlapped rounds, and whole and partial second moments."""
    workers, options = METHODS[method]

    def work(rank: int) -> Tensor:
        x = nn.Parameter(to_cuda(torch.ones(256)))
        optimizer = Decentralized(torch.optim.AdamW([x], lr=0.01), bucket_mb=2e-6 * len(x), **options)
        for step in range(4):
            x.grad = to_cuda(gradient(rank, step)[: len(x)])
            optimizer.step()
        tree_map_only(Tensor, torch.clone, optimizer.state_dict())  # as a checkpoint reads it
        optimizer.close()
        return x.cpu()

    with (
        mock.patch.object(Turns, "PATIENCE", 0.0),  # A rank would keep its turn while it waits for its message thread.
        mock.patch.multiple(second_moment_sync, WHOLE=(2,), EVERY=3),
        mock.patch.multiple(whole_moments, PIECES=2, MIN_PIECE=1),
    ):
        assert all(x.isfinite().all() for x in run_checked(work, workers))
