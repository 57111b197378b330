"""The report counts every step, all of a transfer's time, and the bytes that the engine would really send."""

from __future__ import annotations

import time
from typing import Any
from unittest import mock

import pytest
import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

from decent_opt import RoundRecord, decentralize
from decent_opt.communication import DistributedTransport
from decent_opt.monitoring import Monitor
from decent_opt.monitoring.measurement import UNTIMED_STEPS, Summary, summarize
from decent_opt.testing import RankPool

WIDTH = 8
NUMEL = WIDTH * WIDTH
SEND_SECONDS = 0.01


def train(model: nn.Module, steps: int) -> Summary:
    optimizer = decentralize(model, torch.optim.SGD(model.parameters(), lr=0.1), algorithm="pd", period=2)
    for _ in range(steps):
        optimizer.step()
    optimizer.close()
    return summarize(optimizer.monitor.report._measurement, has_times=steps > UNTIMED_STEPS, hosts=())


def test_sinks_totals_and_report_share_the_baseline() -> None:
    seen: list[RoundRecord] = []
    monitor = Monitor([seen.append])
    monitor.report.plain_scale = 0.5
    monitor.emit(RoundRecord("gradient", 1, -1, {1: 50}, {1: 50}, 400))
    assert seen[0].allreduce_bytes == monitor.totals["gradient"].allreduce_bytes == 200
    assert monitor.report._measurement.step.plain_bytes == 200


def with_blocking_sends(rank: int) -> Summary:
    start = DistributedTransport._start

    def blocking(*args: Any) -> Any:
        work = start(*args)
        time.sleep(SEND_SECONDS if args[1] == "send" else 0)
        return work

    with mock.patch.object(DistributedTransport, "_start", blocking):
        return train(nn.Linear(WIDTH, WIDTH, bias=False), 20)


def test_bandwidth_includes_a_transfer_that_ends_while_it_is_posted(ranks: RankPool) -> None:
    for summary in ranks.run(with_blocking_sends, 2):
        assert summary.bits_per_second <= 8 * summary.sent_bytes / (10 * SEND_SECONDS)


def with_hook(rank: int, hook: str) -> int:
    model = nn.parallel.DistributedDataParallel(nn.Linear(WIDTH, WIDTH, bias=False))
    model.register_comm_hook(None, getattr(default_hooks, hook))
    return train(model, 4).plain_bytes


@pytest.mark.parametrize(("hook", "itemsize"), [("fp16_compress_hook", 2), ("allreduce_hook", 4)])
def test_ddp_hook_is_the_baseline(ranks: RankPool, hook: str, itemsize: int) -> None:
    assert ranks.run(with_hook, 2, (hook,))[0] == 4 * itemsize * NUMEL


def with_policy(rank: int, dtype: torch.dtype, policy: MixedPrecisionPolicy) -> int:
    model = nn.Linear(WIDTH, WIDTH, bias=False, dtype=dtype)
    fully_shard(model, mesh=init_device_mesh("cpu", (2, 1), mesh_dim_names=("replicate", "shard")), mp_policy=policy)
    return train(model, 4).plain_bytes


@pytest.mark.parametrize(
    ("dtype", "policy", "itemsize"),
    [
        (torch.float32, MixedPrecisionPolicy(torch.bfloat16), 2 if torch.__version__ < "2.15" else 4),
        (torch.float32, MixedPrecisionPolicy(torch.bfloat16, torch.float32), 4),
        (torch.bfloat16, MixedPrecisionPolicy(reduce_dtype=torch.float32), 4),
    ],
)
def test_fsdp_reduce_dtype_is_the_baseline(
    ranks: RankPool, dtype: torch.dtype, policy: MixedPrecisionPolicy, itemsize: int
) -> None:
    assert ranks.run(with_policy, 2, (dtype, policy))[0] == 4 * itemsize * NUMEL
