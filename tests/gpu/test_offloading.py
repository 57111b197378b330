"""Local steps train as before if a script moves its model to the CPU between steps, even across a barrier."""

from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch.testing import assert_close

from tests.gpu.frameworks import on_hosts
from tests.integrations.deepspeed import small_deepspeed
from tests.integrations.engines import Zero
from tests.integrations.launcher.local_scripts import launched, moved_run

pytestmark = [pytest.mark.emulated, pytest.mark.long]


def offloaded_model(*case):
    moved_run(dist.get_rank(), *case, device="cuda")


@pytest.mark.parametrize(
    "case",
    [("FSDP2", "all hosts", "onebit"), ("FSDP2", "one host", "overlapped pd"), ("DDP", "one host", "cpd")],
    ids="-".join,
)
def test_a_model_may_wait_on_the_cpu(ranks, case):
    on_hosts(ranks, partial(offloaded_model, *case))


class OneGroup(Zero):
    """ZeRO-3 can offload its weights only if they are all in one group."""

    def build(self, model):
        import deepspeed

        model.requires_grad_()
        small_deepspeed.ready()
        config = {"train_micro_batch_size_per_gpu": 16, "zero_allow_untested_optimizer": True}
        config["zero_optimization"] = {"stage": self.stage, "reduce_bucket_size": 5000}
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        return deepspeed.initialize(model=model, optimizer=optimizer, config=config)[:2]


def offloaded_engine(stage, method, include):
    results = []
    with launched(method):
        for offloads in (False, True):
            run = OneGroup(stage=stage, device="cuda", momentum=0.9).start()
            for step in range(6):
                run.backward(step, is_last=True)
                run.step()
                if offloads:
                    run.model.offload_states(include)
                if step == 2:
                    dist.barrier()
                if offloads:
                    run.model.reload_states()
            dist.barrier()
            results.append(run.weights())
    assert_close(*results)


# ZeRO-3 offloads the master weights and the moments only with its compiled Adam.
@pytest.mark.parametrize("case", [(1, "overlapped pd", None), (2, "onebit", None), (3, "cpd", ["lp_params"])], ids=str)
def test_deepspeed_may_offload_its_states(ranks, case):
    on_hosts(ranks, partial(offloaded_engine, *case))
