"""The launches, transfers and waits that `sparse` adds to a step of replicas."""

from __future__ import annotations

from contextlib import ExitStack, closing
from unittest import mock

import pytest
from emulated_gpu.checks import counted

from benchmarks.gpu.echo import EchoTransport
from benchmarks.gpu.models import MODELS
from benchmarks.gpu.replicated import ReplicatedRank
from decent_opt.communication import DistributedTransport
from tests.gpu.backends import own_ranks as own_ranks
from tests.gpu.backends import run_with as run_with

pytestmark = pytest.mark.emulated
SHRINK = 16  # each dimension. The limits on sizes shrink with the matrices, so the counts are those of the real model.
LIMITS = {
    "benchmarks.gpu.replicated._DDP_BUCKET_BYTES": 25 * 2**20,
    "decent_opt.config.buckets.BUCKET_MB": 25,
    "decent_opt.communication.transfer_sizes.MAX_TRANSFER_BYTES": 2**25,
    "decent_opt.sparse.fresh_and_late.MAX_ELEMENTS": 2**25,
}


def count_step(method):
    shapes = [[tuple(size // SHRINK for size in shape) for shape in group] for group in MODELS["1B"].shapes()]
    echo = EchoTransport.post
    with ExitStack() as stack:
        for name, value in LIMITS.items():
            stack.enter_context(mock.patch(name, value // SHRINK**2 or value / SHRINK**2))
        rank = stack.enter_context(closing(ReplicatedRank(shapes, method, DistributedTransport())))
        for _ in range(13):  # Each slice has tables of its own, which are uploaded once.
            rank.step()
        post = stack.enter_context(mock.patch.object(EchoTransport, "post", autospec=True, side_effect=echo))
        with counted() as counts:
            rank.step()
    return counts, sum(next(iter(call.args[1].values())).is_cuda for call in post.call_args_list)


def added_by_sparse(_):
    plain, _ = count_step("plain")
    ours, transfers = count_step("sparse")
    return ours.launches - plain.launches, transfers, ours.syncs.total()


def test_a_step_of_1b_parameters_has_few_launches_and_one_wait(run_with):
    launches, transfers, syncs = run_with("nccl", added_by_sparse, 1)[0]
    assert launches <= 100
    assert transfers == 2
    assert syncs == 1
