"""The comparison of replicas on CUDA finds a difference, and never makes the host wait."""

from unittest import mock

import pytest
import torch
import torch.distributed as dist
from emulated_gpu.checks import counted
from torch.nn.parallel import DistributedDataParallel

from decent_opt import DecentConfig
from decent_opt.integrations._internal.ddp.script_hooks import attach_to_ddp
from decent_opt.replica import comparison
from tests.gpu.frameworks import on_hosts


def count_warnings():
    model = DistributedDataParallel(torch.nn.Linear(32, 32).cuda())
    attachment = attach_to_ddp(model, DecentConfig(algorithm="allreduce"))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1 * (1 + dist.get_rank()))
    batch = torch.ones(4, 32, device="cuda")
    with mock.patch.object(comparison.logger, "warning") as warning:
        for step in range(1, 18):
            loss = model(batch).sum()
            with counted() as counts:
                loss.backward()
            assert step < 4 or not counts.syncs, counts.syncs  # The first steps upload the codec's tables.
            optimizer.step()
            optimizer.zero_grad()
            if step == 10:  # Until now, the host has been too far ahead to read any checksum.
                torch.cuda.synchronize()
    attachment.close()
    return warning.call_count


@pytest.mark.emulated
def test_replicas_are_compared_without_a_synchronization(ranks):
    assert on_hosts(ranks, count_warnings) == [1, 0]
