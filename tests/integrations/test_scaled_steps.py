"""Every engine scales the local steps of `cpd`. On two workers with pure noise, the factor approaches sqrt(2)."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from decent_opt import decentralize
from decent_opt.integrations import fsdp
from decent_opt.integrations.ddp import GossipState, gossip_hook, host_groups
from decent_opt.islands import shard
from decent_opt.testing import RankPool, seeded
from tests.helpers.combinations import quick
from tests.helpers.rates import RecordingAdamW
from tests.islands.training import TIMEOUT, free_address

pytestmark = pytest.mark.timeout(200)
CPD = {"algorithm": "cpd", "period": 2, "timeout": TIMEOUT}
STEPS = 12
started = threading.Event()


class Noise(nn.Module):
    """A model whose gradients are independent noise, and which has a frozen part."""

    def __init__(self) -> None:
        super().__init__()
        with seeded(0):
            self.weights = nn.ParameterList(torch.randn(40, 9) for _ in range(3))
        self.weights[2].requires_grad = False

    def forward(self, seed: int) -> Tensor:
        generator = torch.Generator().manual_seed(seed)
        return sum((weight * torch.randn(40, 9, generator=generator).to(weight)).sum() for weight in self.weights)


def adamw(model: Noise) -> RecordingAdamW:
    return RecordingAdamW([{"params": [model.weights[0]]}, {"params": [model.weights[1]]}], 1e-4)


def train(rank: int, model: Callable[[int], Tensor], optimizer: Any) -> None:
    for step in range(STEPS):
        model(100 * rank + step).backward()
        optimizer.step()
        optimizer.zero_grad()


def assert_scaled(factors: list[float]) -> None:
    assert 1.3 < factors[-1] <= 2**0.5 + 1e-9  # The sample of a small model is accurate to a few percent.


def with_torch(rank: int, engine: str) -> list[float]:
    model = Noise()
    if engine == "FSDP2":
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
        base = adamw(fully_shard(model, mesh=mesh))
        optimizer = fsdp.decentralize(model, base, mesh=mesh, **CPD)
        train(rank, model, optimizer)
        optimizer.close()
    elif engine == "hook":
        base = adamw(model)
        ddp = DistributedDataParallel(model)
        state = GossipState(base, ddp=ddp, **CPD)
        ddp.register_comm_hook(state, gossip_hook)
        train(rank, ddp, base)
        state.rounds.close()
    else:
        base = adamw(model)
        hosts = host_groups(2)
        ddp = DistributedDataParallel(model, process_group=hosts.intra_node)
        optimizer = decentralize(ddp, base, hosts=hosts, shard_state=engine == "shard_state", **CPD)
        train(rank, ddp, optimizer)
        optimizer.close()
    return base.factors()


@pytest.mark.parametrize("engine", ["hook", "hosts", "shard_state", "FSDP2"])
def test_torch_scales_steps(ranks: RankPool, engine: str) -> None:
    found = ranks.run(with_torch, 2 if engine == "hook" else 4, (engine,))
    for factors in found:
        assert_scaled(factors)
    if engine == "hosts":  # Otherwise the ranks of a host would diverge.
        assert found[0] == found[1] and found[2] == found[3]


def with_deepspeed(rank: int, stage: int, dtype: str) -> list[float]:
    from decent_opt.integrations.deepspeed import initialize
    from tests.integrations.deepspeed import small_deepspeed as small

    small.ready()
    model = Noise()
    base = adamw(model)
    settings = small.settings(small.Cell(stage, dtype), CPD | ({"shard_group_size": 2} if stage else {}))
    engine = initialize(model=model, config=settings | {"zero_allow_untested_optimizer": True}, optimizer=base)[0]
    for step in range(STEPS):
        engine.backward(engine(100 * rank + step))
        engine.step()
    engine.decent.close()
    return base.factors()


@pytest.mark.parametrize(("stage", "dtype"), quick([(2, "bf16")], [(0, "fp32"), (0, "bf16"), (2, "bf16"), (3, "fp32")]))
def test_deepspeed_scales_steps(deepspeed_ranks: RankPool, stage: int, dtype: str) -> None:
    pytest.importorskip("deepspeed")
    for factors in deepspeed_ranks.run(with_deepspeed, 4 if stage else 2, (stage, dtype)):
        assert_scaled(factors)


def as_island(rank: int, address: str, engine: str) -> list[float]:
    """Train alone until the other island has joined, and then for some more steps."""
    model = Noise()
    if engine == "FSDP2":
        base = adamw(fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),))))
        optimizer = fsdp.decentralize(model, base, meet=address, **CPD)
    else:
        base = adamw(model)
        model = DistributedDataParallel(model) if engine == "DDP" else model
        optimizer = decentralize(model, base, meet=address, **CPD)
    started.set()
    while shard(optimizer)[1] == 1:
        model(1).backward()  # With the seed 0, the gradients would equal the weights.
        optimizer.step()
        optimizer.zero_grad()
    for _ in range(STEPS):
        model(100_000 * rank + optimizer.decent_step).backward()
        optimizer.step()
        optimizer.zero_grad()
    optimizer.close()
    return base.factors()


@pytest.mark.parametrize("engine", ["DDP", "FSDP2"])
def test_ranks_of_an_island_share_the_factor(ranks: RankPool, engine: str) -> None:
    address = free_address()
    started.clear()
    first = threading.Thread(target=as_island, args=(7, address, "plain"), daemon=True)
    first.start()
    assert started.wait(60)
    one, other = ranks.run(as_island, 2, (address, engine))
    first.join(60)
    assert not first.is_alive()
    assert one == other
    assert_scaled(one)
