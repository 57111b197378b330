"""A transfer over NCCL that does not complete is reported, although the host does not wait for it."""

from __future__ import annotations

import time
from contextlib import closing
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from decent_opt.communication import DistributedTransport, stalls
from decent_opt.communication.transport import send_and_receive
from tests.communication.stalled_job import LONG_WAIT, WARN_AFTER
from tests.gpu.backends import RunWith
from tests.gpu.backends import own_ranks as own_ranks
from tests.gpu.backends import run_with as run_with

pytestmark = pytest.mark.gpu


def warnings_of(rank: int) -> list[str]:
    """Exchange weights. Rank 0's GPU then seems not to finish."""
    with closing(DistributedTransport(timeout=100, carries="weights")) as transport:
        own, other = torch.zeros(2, 4, device="cuda")
        send_and_receive(transport, {1 - rank: own}, {1 - rank: other})  # NCCL connects.
        torch.cuda.synchronize()
        transport._watcher.warn_after = WARN_AFTER
        query = stalls._query
        with (
            mock.patch.object(stalls, "_query", lambda *args: query(*args) and rank == 1),
            mock.patch.object(stalls.logger, "warning") as warning,
        ):
            send_and_receive(transport, {1 - rank: own}, {1 - rank: other})
            torch.cuda.synchronize()
            deadline = time.monotonic() + (60 if rank == 0 else LONG_WAIT)
            while not warning.called and time.monotonic() < deadline:
                time.sleep(0.05)
            found = [call.args[0] for call in warning.call_args_list]
        dist.barrier()
    return found


def test_the_rank_whose_gpu_waits_names_the_other(run_with: RunWith) -> None:
    (first, *_), other = run_with("nccl", warnings_of, 2)
    assert first.startswith("decent-opt: the GPU of rank 0 has waited")
    assert "for weights. Missing: rank 1 on " in first
    assert other == []
