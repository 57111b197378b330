"""A host that dies or stalls ends the other host's sharded training with `PeerLost`, within the timeout."""

import os
import signal
import time

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from decent_opt import PeerLost, decentralize
from decent_opt.testing import RankFailed, run_ranks

TIMEOUT = 10.0


def train(rank, folder, phase, stalls):
    model = fully_shard(nn.Linear(64, 64), mesh=init_device_mesh("cpu", (4,)))
    optimizer = decentralize(model, torch.optim.SGD(model.parameters()), host_size=2, timeout=TIMEOUT)

    def fail_before(name):
        if rank >= 2 and name == phase:
            time.sleep(2 * TIMEOUT if stalls else 0)
            os.kill(os.getpid(), signal.SIGKILL)

    def failing_step():
        fail_before("forward")
        loss = model(torch.ones(64)).sum()
        fail_before("backward")
        loss.backward()

    model(torch.ones(64)).sum().backward()
    optimizer.step()
    torch.distributed.barrier()
    began = time.monotonic()
    with pytest.raises(PeerLost, match=f"rank {rank}: rank [0-3] did not answer"):
        failing_step()
    (folder / str(rank)).write_text(str(time.monotonic() - began))


@pytest.mark.parametrize(
    ("phase", "stalls"),
    [("forward", False), ("backward", False), pytest.param("backward", True, marks=pytest.mark.long)],
)
@pytest.mark.usefixtures("ranks")  # for the fork server
def test_the_other_host_gets_an_error(tmp_path, phase, stalls):
    with pytest.raises(RankFailed) as error:
        run_ranks(train, 4, args=(tmp_path, phase, stalls), patience=3 * TIMEOUT)
    assert error.value.reports.keys() == {2, 3}
    assert all(float((tmp_path / name).read_text()) < 1.8 * TIMEOUT for name in "01")
