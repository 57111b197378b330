"""FSDP2 in the stages of `torch.distributed.pipelining`, which reduces gradients after its backward passes.

How it does so depends on the version of torch: the newest calls `finalize_backward`, and older ones FSDP2's callback.
"""

from functools import cache

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import fsdp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.pipelining import PipelineStage, Schedule1F1B

from decent_opt.exchange.attachment import attachment_of
from decent_opt.monitoring import report
from tests.integrations.engine_scripts import assert_close
from tests.integrations.engines import Fsdp2, flat, launcher

STEPS = 3
MICRO_BATCHES = 2  # of one call of the schedule


@cache
def mesh_of(world):
    """Each host has one pipeline of two stages."""
    return init_device_mesh("cpu", (2, 1, 2), mesh_dim_names=("hosts", "alone", "stages"))


def train(dimensions, calls):
    """Return the gradients of each step, which calls the schedule `calls` times, and the records after each call."""
    mesh = mesh_of(dist.group.WORLD)
    index = mesh["stages"].get_local_rank()
    torch.manual_seed(index)
    model = nn.Sequential(nn.Linear(32, 64), nn.Tanh(), nn.Linear(64, 32))
    for module in (model[0], model):
        fsdp.fully_shard(module, mesh=mesh[dimensions])
    stage = PipelineStage(model, index, 2, torch.device("cpu"), group=mesh["stages"].get_group())
    if torch.__version__.startswith("2.9."):  # Its warm-up receives an int64 into a float32, which aborts gloo.
        stage._get_init_p2p_neighbors_ops = list
    # Scaling would access the gradients after each call.
    schedule = Schedule1F1B(stage, MICRO_BATCHES, nn.functional.mse_loss, scale_grads=calls == 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    generator = torch.Generator().manual_seed(mesh["hosts"].get_local_rank())
    gradients = []
    records = []
    for _ in range(STEPS):
        for _ in range(calls):
            x = torch.randn(16, 32, generator=generator)
            schedule.step(x) if index == 0 else schedule.step(target=x.roll(1, 1))
            if (attachment := attachment_of(model)) is not None:
                records.append(len(attachment.monitor.records))
        gradients.append(flat(parameter.grad for parameter in model.parameters()))
        optimizer.step()
        optimizer.zero_grad()
    return gradients, records


def matches_plain(rank, dimensions, calls, micro_batches):
    expected, _ = train(dimensions, calls)
    with launcher(lossless=True, micro_batches=micro_batches) as output:
        gradients, records = train(dimensions, calls)
        report._finish_at_exit()
    assert_close(gradients, expected)
    # A step is recorded as soon as its last call returns.
    assert records == [call // calls for call in range(1, STEPS * calls + 1)]
    assert (f"{STEPS} steps in total" in output.getvalue()) == (rank == 0)


@pytest.mark.parametrize(
    ("dimensions", "calls", "micro_batches"),
    [
        ("hosts", 1, None),
        ("hosts", 1, 100),
        ("hosts", 4, 4 * MICRO_BATCHES),
        (("hosts", "alone"), 1, None),
    ],
    ids=["shards", "generous count", "several calls per step", "replicas"],
)
def test_a_pipeline_trains_as_without_decent_opt_and_records_each_step(own_ranks, dimensions, calls, micro_batches):
    own_ranks.run(matches_plain, 4, (dimensions, calls, micro_batches))


def finalized_by_the_script(rank):
    def run(driver):
        driver.model.set_manual_backward_finalization(True)
        for batch in range(3):
            driver.loss(batch).backward()
            driver.model.finalize_backward()
            if (attachment := attachment_of(driver.model)) is not None:
                assert attachment.sharded.is_holding == (batch < 2)
                assert len(attachment.monitor.records) == (batch == 2)
        return [driver.gradients()]

    expected = run(Fsdp2().start())
    with launcher(lossless=True, micro_batches=3):
        assert_close(run(Fsdp2().start()), expected)


@pytest.mark.skipif(not hasattr(fsdp.FSDPModule, "finalize_backward"), reason="needs a newer torch")
def test_a_script_may_finalize_each_micro_batch_by_itself(own_ranks):
    own_ranks.run(finalized_by_the_script, 4)
