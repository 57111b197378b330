"""Unmodified scripts that arrange their replicas themselves, with and without the launcher."""

from functools import partial

import pytest
import torch
from torch.distributed import fsdp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

from decent_opt import ConfigError
from tests.helpers.own_layout import compare_updates, launcher
from tests.helpers.torch_features import needs_replicate
from tests.integrations.deepspeed.training import Model

pytestmark = pytest.mark.timeout(300)
long = pytest.mark.long


def mesh_of(replicas):
    return init_device_mesh("cpu", (replicas, 4 // replicas), mesh_dim_names=("replicate", "shard"))


def replicate(module):
    from torch.distributed._composable import replicate_with_fsdp

    mesh = mesh_of(4)
    options = {"device_mesh": mesh} if torch.__version__ < "2.10" else {"mesh": mesh["replicate"]}
    return replicate_with_fsdp.replicate(module, **options)


def replicated(rank):
    model = Model()
    replicate(model.hidden)
    return replicate(model)


def parts_with_other_replicas(rank):
    model = Model()
    fsdp.fully_shard(model.hidden, mesh=mesh_of(4))
    return fsdp.fully_shard(model, mesh=mesh_of(2))


def ddp_per_stage(rank):
    return DistributedDataParallel(Model(seed=rank % 2), process_group=mesh_of(2).get_group("replicate"))


def flat(model):
    return torch.cat(
        [(p.full_tensor() if isinstance(p, DTensor) else p).detach().flatten() for p in model.parameters()]
    )


def script(rank, build):
    model = build(rank)
    start = flat(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.2)
    for step in range(2):
        model(rank, step).backward()
        optimizer.step()
        optimizer.zero_grad()
    return flat(model) - start


def compare(rank, build):
    compare_updates(partial(script, rank, build))


@pytest.mark.parametrize(
    "build",
    [
        pytest.param(replicated, marks=needs_replicate),
        pytest.param(parts_with_other_replicas, marks=long),
        pytest.param(ddp_per_stage, marks=long),
    ],
)
def test_the_update_matches_the_plain_script(deepspeed_ranks, build):
    deepspeed_ranks.run(compare, 4, (build,))


def with_local_steps(rank):
    with launcher(algorithm="onebit"), pytest.raises(ConfigError, match=r"under replicate\(\), got .*onebit"):
        script(rank, replicated)


@needs_replicate
def test_replicate_needs_the_default_method(deepspeed_ranks):
    deepspeed_ranks.run(with_local_steps, 4)
