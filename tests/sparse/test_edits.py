"""Gradients are sliced only while the script edits them alike in every step, and does not reset the weights."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import fsdp

from decent_opt.exchange.attachment import attachment_of
from tests.helpers.combinations import quick
from tests.integrations.engines import mesh_of
from tests.sparse.prescribed import local, sparse

STEPS = 32


def mask_rows(first):
    return lambda weight, step: local(weight.grad)[first(step) :: 2].zero_()


def drop_gradient(weight, step):
    if step % 2:
        weight.grad = None


HARMLESS = {
    "clipping": lambda weight, step: local(weight.grad).mul_(0.01 * (1 + step % 3)),
    "clipped values": lambda weight, _: local(weight.grad).clamp_(-1e-4, 1e-4),
    "gradual pruning": lambda weight, step: local(weight)[: step // 8].zero_(),
    "a fixed mask": mask_rows(lambda _: 0),
    "clamped weights": lambda weight, _: local(weight).clamp_(-0.125, 0.125),
}
HARMFUL = {
    "a mask per task": mask_rows(lambda step: step % 2),
    "negated gradients": lambda weight, step: local(weight.grad).mul_(-1 if step % 2 else 1),
    "a layer per task": drop_gradient,
    "reset weights": lambda weight, step: step % 5 or local(weight).mul_(0.5),
}


def sliced_steps(rank, engine, name):
    with sparse() as output:
        torch.manual_seed(0)
        module = nn.Sequential(nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 64))
        if engine == "ddp":
            model = nn.parallel.DistributedDataParallel(module)
        else:
            model = fsdp.fully_shard(module, mesh=mesh_of(dist.group.WORLD, (2,)))
        optimizer = torch.optim.AdamW(module.parameters(), 1e-4)
        generator = torch.Generator().manual_seed(rank)
        sliced = []
        for step in range(STEPS):
            x = torch.randn(32, 64, generator=generator)
            (model(x) - x).square().mean().backward()
            state = attachment_of(model).state.sparse
            sliced.append(state.regularity.has_sliced if engine == "ddp" else state.pattern.is_slicing)
            with torch.no_grad():
                (HARMLESS | HARMFUL)[name](module[2].weight, step)
            optimizer.step()
            optimizer.zero_grad()
    is_explained = "zeroed or negated other elements" in output.getvalue()
    assert rank or is_explained == (name in HARMFUL and name != "reset weights")
    return sliced


@pytest.mark.parametrize("engine", ["ddp", "fsdp2"])
@pytest.mark.parametrize("name", quick(["a fixed mask"], list(HARMLESS)))
def test_the_same_edit_in_every_step_keeps_the_slices(own_ranks, engine, name):
    first, second = own_ranks.run(sliced_steps, 2, (engine, name))
    assert first == second and all(first[2:])


@pytest.mark.parametrize("engine", ["ddp", "fsdp2"])
@pytest.mark.parametrize("name", quick(["a mask per task", "reset weights"], list(HARMFUL)))
def test_edits_by_task_get_whole_gradients(own_ranks, engine, name):
    first, second = own_ranks.run(sliced_steps, 2, (engine, name))
    assert first == second and not any(first[-8:])
