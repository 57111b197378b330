"""Local steps train as before if a script moves its model to the CPU between steps, even across an average."""

from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch.distributed import fsdp
from torch.testing import assert_close

from decent_opt import decentralize
from decent_opt.integrations.deepspeed import initialize
from tests.gpu.frameworks import launched, on_hosts
from tests.integrations.deepspeed import small_deepspeed
from tests.integrations.engines import Zero
from tests.integrations.fsdp.small_fsdp import Net, loss_of, rows

pytestmark = [pytest.mark.emulated, pytest.mark.long]
METHODS = {
    "onebit": {"algorithm": "onebit"},
    "overlapped pd": {"algorithm": "pd", "period": 2, "overlap_steps": 1},
    "cpd": {"algorithm": "cpd-paper", "period": 2},
}


def build(engine):
    model = Net(0).cuda()
    if engine == "DDP":
        return torch.nn.parallel.DistributedDataParallel(model)
    fsdp.fully_shard(model.first)
    return fsdp.fully_shard(model)


def offloaded_model(engine, kind):
    results = []
    for moves in (False, kind == "all hosts" or dist.get_rank() == 0):
        model = build(engine)
        optimizer = decentralize(model, torch.optim.AdamW(model.parameters(), 0.01))
        for step in range(8):
            loss_of(model, rows(dist.get_rank(), step).cuda()).backward()
            optimizer.step()
            model.zero_grad()
            if moves and step % 2:
                model.cpu()
            if step == 3:
                optimizer.consensus_()
            model.cuda()
        results.append([getattr(p, "full_tensor", p.clone)().detach().cpu() for p in model.parameters()])
        optimizer.close()
    assert_close(*results)


@pytest.mark.parametrize(
    ("engine", "kind", "method"),
    [("FSDP2", "all hosts", "onebit"), ("FSDP2", "one host", "overlapped pd"), ("DDP", "one host", "cpd")],
)
def test_a_model_may_wait_on_the_cpu(ranks, engine, kind, method):
    on_hosts(ranks, partial(launched, partial(offloaded_model, engine, kind), **METHODS[method]))


class OneGroup(Zero):
    """ZeRO-3 can offload its weights only if they are all in one group."""

    def build(self, model):
        model.requires_grad_()
        small_deepspeed.ready()
        config = {"train_micro_batch_size_per_gpu": 16, "zero_allow_untested_optimizer": True}
        config["zero_optimization"] = {"stage": self.stage, "reduce_bucket_size": 5000}
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        return initialize(model=model, optimizer=optimizer, config=config)[:2]


def offloaded_engine(stage, include):
    results = []
    for offloads in (False, True):
        run = OneGroup(stage=stage, device="cuda", momentum=0.9).start()
        for step in range(6):
            run.backward(step, is_last=True)
            run.step()
            if offloads:
                run.model.offload_states(include)
            if step == 2:
                run.model.consensus_()
            if offloads:
                run.model.reload_states()
        run.model.consensus_()
        results.append(run.weights())
    assert_close(*results)


# ZeRO-3 offloads the master weights and the moments only with its compiled Adam.
@pytest.mark.parametrize("case", [(1, "overlapped pd", None), (2, "onebit", None), (3, "cpd", ["lp_params"])], ids=str)
def test_deepspeed_may_offload_its_states(ranks, case):
    stage, method, include = case
    on_hosts(ranks, partial(launched, partial(offloaded_engine, stage, include), **METHODS[method]))
