"""FSDP2 through Accelerate on two replicas of two shards. Accelerate is patched to allow FSDP on CPUs."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import torch
from accelerate import Accelerator, DistributedType, FullyShardedDataParallelPlugin
from accelerate.parallelism_config import ParallelismConfig
from accelerate.state import PartialState
from accelerate.utils import load_fsdp_optimizer
from safetensors.torch import load_file
from torch import Tensor
from torch.distributed.fsdp import FSDPModule

from decent_opt import ConfigError, LocalAdamW
from decent_opt.integrations.accelerate import averaged, decentralized, prepare
from decent_opt.testing import RankPool
from tests.helpers.combinations import quick
from tests.integrations.fsdp.small_fsdp import Net, loss_of, make, optimizer_of, rows, sharded, whole
from tests.integrations.hugging_face.environment import launched

STEPS = 8
OPTIONS: dict[str, Any] = {"algorithm": "pd", "period": 2, "topology": "complete", "timeout": 60}


@contextmanager
def accelerator_of() -> Iterator[Accelerator]:
    with launched():
        plugin = FullyShardedDataParallelPlugin(
            fsdp_version=2, auto_wrap_policy="size_based_wrap", min_num_params=40, cpu_ram_efficient_loading=False
        )
        parallel = ParallelismConfig(dp_replicate_size=2, dp_shard_size=2)
        accelerator = Accelerator()
        accelerator.state.__dict__.update(
            distributed_type=DistributedType.FSDP,
            fsdp_plugin=plugin,
            parallelism_config=parallel,
            device_mesh=parallel.build_device_mesh("cpu"),
        )
        PartialState._shared_state["distributed_type"] = DistributedType.FSDP
        yield accelerator


def train(
    rank: int, cut: int | None, folder: str, life: int, options: dict[str, Any] = OPTIONS
) -> tuple[Tensor, int] | None:
    with accelerator_of() as accelerator:
        net: Any = Net(0)
        base = optimizer_of("sgdm", net.parameters())
        schedule = torch.optim.lr_scheduler.StepLR(base, 12, gamma=0.5)
        net, optimizer, schedule = prepare(accelerator, net, base, schedule, config=options)
        assert isinstance(net, FSDPModule)
        inner = decentralized(optimizer)
        if life:
            assert cut is not None
            accelerator.load_state(folder)
        for step in range(cut or 0 if life else 0, STEPS):
            if (
                cut is not None and not life and step in (cut - 1, cut)
            ):  # twice: a later save takes the place of an older
                accelerator.save_state(folder)
                if step == cut:
                    inner.close()
                    return None
            accelerator.backward(loss_of(net, rows(rank, step)))
            accelerator.clip_grad_norm_(net.parameters(), 0.5)
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
        result, sent = whole(net), inner.monitor.bytes_sent
        with averaged(optimizer):
            loss_of(net, rows(99, 0))
        inner.close()
    return result, sent


def train_plain(rank: int) -> tuple[Tensor, int]:
    """The same by `integrations.fsdp`."""
    net, mesh = sharded()
    optimizer = make(net, mesh, "sgdm", **OPTIONS)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 12, gamma=0.5)
    for step in range(STEPS):
        loss_of(net, rows(rank, step)).backward()
        torch.nn.utils.clip_grad_norm_(net.parameters(), 0.5)
        optimizer.step()
        for _ in range(4):  # Accelerate's schedule makes a step for every process
            schedule.step()
        optimizer.zero_grad()
    result, sent = whole(net), optimizer.monitor.bytes_sent
    optimizer.close()
    return result, sent


@pytest.mark.long
def test_matches_fsdp_integration(own_ranks: RankPool) -> None:
    found, wanted = own_ranks.run(train, 4, (None, "", 0)), own_ranks.run(train_plain, 4, ())
    for one, other in zip(found, wanted, strict=True):
        assert one is not None
        assert (one[0] - other[0]).abs().max() < 1e-6
        assert one[1] == other[1]


@pytest.mark.parametrize("cut", quick([5], [4, 5]))  # at a round, and between two
def test_resume_bit_exact(own_ranks: RankPool, tmp_path: Path, cut: int) -> None:
    wanted = own_ranks.run(train, 4, (None, "", 0))
    own_ranks.run(train, 4, (cut, str(tmp_path / "saved"), 0))
    for one, other in zip(own_ranks.run(train, 4, (cut, str(tmp_path / "saved"), 1)), wanted, strict=True):
        assert one is not None
        assert other is not None
        assert torch.equal(one[0], other[0])


def test_the_quantized_allreduce_keeps_replicas_identical_and_resumes(own_ranks: RankPool, tmp_path: Path) -> None:
    options = {"bits": 4}
    wanted = own_ranks.run(train, 4, (None, "", 0, options))
    own_ranks.run(train, 4, (5, str(tmp_path), 0, options))
    resumed = own_ranks.run(train, 4, (5, str(tmp_path), 1, options))
    # Older versions of Accelerate load no sharded state into a new optimizer.
    is_exact = "get_optimizer_state_dict" in inspect.getsource(load_fsdp_optimizer)
    assert all(torch.equal(weights, resumed[0][0]) for weights, _ in resumed)
    for weights, sent in wanted + resumed if is_exact else wanted:
        assert torch.equal(weights, wanted[0][0])
        assert sent > 0
    assert (tmp_path / "pytorch_model_fsdp_0").is_dir()
    assert not (tmp_path / "decent_opt").exists()


def save_the_average(rank: int, folder: str) -> Tensor:
    with accelerator_of() as accelerator:
        net: Any = Net(0)
        net, optimizer = prepare(accelerator, net, optimizer_of("sgdm", net.parameters()), config=OPTIONS)
        for step in range(3):
            accelerator.backward(loss_of(net, rows(rank, step)))
            optimizer.step()
            optimizer.zero_grad()
        with averaged(optimizer):
            average = whole(net)
            accelerator.save_model(net, folder)
        decentralized(optimizer).close()
    return average


def test_save_model_inside_averaged_writes_average(own_ranks: RankPool, tmp_path: Path) -> None:
    averages = own_ranks.run(save_the_average, 4, (str(tmp_path),))
    net = Net(1)
    net.load_state_dict(load_file(tmp_path / "model.safetensors"))
    saved = torch.cat([p.detach().reshape(-1) for p in net.parameters()])
    assert all(torch.equal(saved, average) for average in averages)


def refused(rank: int, folder: str) -> list[str]:
    messages = []
    with accelerator_of() as accelerator:
        net: Any = Net(0)
        mixes = LocalAdamW([torch.nn.Parameter(torch.zeros(1))], warmup_steps=2)
        with pytest.raises(ConfigError) as error:
            prepare(accelerator, net, mixes, config=OPTIONS)
        messages.append(str(error.value))
        net, optimizer = prepare(accelerator, net, optimizer_of("sgdm", net.parameters()), config=OPTIONS)
        with pytest.raises(ConfigError) as error:
            accelerator.load_state(folder)
        messages.append(str(error.value))
        decentralized(optimizer).close()
    return messages


def test_unsupported_setup_raises(own_ranks: RankPool, tmp_path: Path) -> None:
    for mixes, state in own_ranks.run(refused, 4, (str(tmp_path),)):
        assert "must be a plain torch optimizer with FSDP2, got LocalAdamW" in mixes
        assert "load_state must be one that save_state wrote after prepare()" in state
