"""With Adam, DeepSpeed's workers train under `onebit` as DDP's do."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor, nn

from decent_opt.integrations.ddp import decentralize
from decent_opt.native.build import cache_folder
from decent_opt.testing import RankPool
from tests.helpers.combinations import quick
from tests.integrations.deepspeed import small_deepspeed as small
from tests.integrations.deepspeed.small_deepspeed import Cell

pytest.importorskip("deepspeed", reason="deepspeed is not installed")
pytestmark = pytest.mark.timeout(400)
STEPS, SAVED = 12, 8
COMPILE_SECONDS = 1200  # on a busy machine, compiling takes longer than the pool allows for a call
ONEBIT = {"algorithm": "onebit"}
UNCOMPRESSED = {**ONEBIT, "compressor": "identity", "averaged_moment": True}


def adamw(model: nn.Module, kind: Any = torch.optim.AdamW) -> tuple[Any, Any]:
    """Two groups, and a learning rate that is another one at every step."""
    parameters = list(model.parameters())
    optimizer = kind([{"params": parameters[:3]}, {"params": parameters[3:], "lr": 1e-3}], lr=3e-3, weight_decay=0.01)
    return optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step % 3))


def engine_of(
    cell: Cell, block: dict[str, Any], offload: bool = False, kind: Any = torch.optim.AdamW, **more: Any
) -> Any:
    from deepspeed.accelerator import get_accelerator

    from decent_opt.integrations.deepspeed import initialize

    small.ready()
    zero = {"stage": cell.stage, "sub_group_size": 30} | ({"offload_optimizer": {"device": "cpu"}} if offload else {})
    block = {"timeout": 60, **({"shard_group_size": 2} if cell.stage else {}), **block}
    config = small.settings(cell, block, zero_optimization=zero, zero_force_ds_cpu_optimizer=False, **more)
    optimizer, scheduler = adamw(model := small.net(), kind)
    with mock.patch.object(get_accelerator(), "is_fp16_supported", return_value=True):
        return initialize(model=model, config=config, optimizer=optimizer, lr_scheduler=scheduler)[0]


def trained(engine: Any, cell: Cell, rank: int, steps: range = range(STEPS)) -> Tensor:
    list(small.train(engine, cell, rank, steps))
    engine.decent.close()
    return small.weights(engine)


def beside_ddp(rank: int) -> tuple[Tensor, Tensor]:
    found = trained(engine_of(Cell(), ONEBIT), Cell(), rank)
    base, scheduler = adamw(model := small.net())
    optimizer = decentralize(model, base, algorithm="onebit")
    for step in range(STEPS):
        optimizer.zero_grad()
        small.loss(model, rank, step).backward()
        optimizer.step()
        scheduler.step()
    optimizer.close()
    return found, nn.utils.parameters_to_vector(model.parameters()).detach()


@pytest.mark.long
def test_stage_0_is_bit_identical_to_ddp(deepspeed_ranks: RankPool) -> None:
    for found, expected in deepspeed_ranks.run(beside_ddp, 4):
        assert torch.equal(found, expected)


def beside_flat_ddp(rank: int, cell: Cell, offload: bool) -> None:
    """Signs are scaled in chunks of the flat masters. So DDP gets parameters like the masters, and their gradients."""
    engine = engine_of(cell, ONEBIT, offload)
    groups = [list(group.values()) for group in engine.decent.masters.groups]
    simulators = {master: nn.Parameter(master.detach().clone()) for group in groups for master in group}
    base = torch.optim.AdamW([{"params": [simulators[master] for master in group]} for group in groups])
    optimizer = decentralize(
        nn.ParameterList(simulators.values()), base, algorithm="onebit", process_group=engine.mpu.inter_node
    )

    def copy_step(stepping: torch.optim.Optimizer, args: Any, kwargs: Any) -> None:
        rates = {master: group["lr"] for group in stepping.param_groups for master in group["params"]}
        for masters, group in zip(groups, base.param_groups, strict=True):
            for master in rates.keys() & masters:
                simulators[master].grad, group["lr"] = master.grad.clone(), rates[master]

    engine.basic_optimizer.register_step_pre_hook(copy_step)
    for step in small.train(engine, cell, rank, range(STEPS)):
        optimizer.step()
        assert all(torch.equal(master, simulator) for master, simulator in simulators.items()), step
    optimizer.close()
    engine.decent.close()


@pytest.mark.parametrize(("stage", "offload"), quick([(3, True)], [(1, False), (2, True), (3, False), (3, True)]))
def test_shards_train_as_ddp(deepspeed_ranks: RankPool, stage: int, offload: bool) -> None:
    deepspeed_ranks.run(beside_flat_ddp, 4, (Cell(stage), offload))


def resumed(rank: int, cell: Cell, offload: bool, folder: str) -> None:
    """With fp16 the first worker overflows in its first steps, and in the one after the checkpoint."""

    def train(engine: Any, steps: range) -> Tensor:
        for step in steps:
            overflows = cell.dtype == "fp16" and rank == 0 and step in (0, 1, SAVED)
            engine.backward(small.loss(engine, rank, step, small.DTYPES[cell.dtype]) * (torch.inf if overflows else 1))
            engine.step()
        return small.masters(engine)

    engine = engine_of(cell, ONEBIT, offload)
    train(engine, range(SAVED))
    engine.save_checkpoint(folder)
    expected = train(engine, range(SAVED, STEPS))
    assert engine.skipped_steps == (3 if cell.dtype == "fp16" and rank < 2 else 0)
    engine.decent.close()
    engine = engine_of(cell, ONEBIT, offload)
    engine.load_checkpoint(folder)
    found = train(engine, range(SAVED, STEPS))
    engine.decent.close()
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


RESUMED = [
    (Cell(2, "fp16"), False),
    (Cell(), False),
    (Cell(0, "bf16"), False),
    (Cell(1), True),
    (Cell(3, "bf16"), True),
]


@pytest.mark.parametrize(("cell", "offload"), quick(RESUMED[:1], RESUMED), ids=str)
def test_resume_bit_exact(deepspeed_ranks: RankPool, tmp_path: Path, cell: Cell, offload: bool) -> None:
    deepspeed_ranks.run(resumed, 4, (cell, offload, str(tmp_path)))


def beside_torch(rank: int, name: str, cell: Cell) -> list[Tensor]:
    from deepspeed.ops import adam

    kinds, offload = (getattr(adam, name), torch.optim.AdamW), cell.stage > 0
    return [trained(engine_of(cell, UNCOMPRESSED, offload, kind, gradient_clipping=0.5), cell, rank) for kind in kinds]


def compile_adam(rank: int, name: str, folder: str) -> None:
    """Compile and load the C++ extension of an optimizer. DeepSpeed reuses it for the rest of the process."""
    from deepspeed.ops import adam

    with mock.patch.dict(os.environ, TORCH_EXTENSIONS_DIR=folder):
        getattr(adam, name)([nn.Parameter(torch.zeros(1))])


@pytest.fixture
def extensions_folder() -> Iterator[Path]:
    """A persistent build folder that no other test run uses meanwhile, without the locks of a killed build.

    torch's lock is a plain file, for which every later build would wait forever.
    """
    fcntl = pytest.importorskip("fcntl")
    folder = cache_folder() / "test_extensions"
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "in_use").open("w") as in_use:
        fcntl.flock(in_use, fcntl.LOCK_EX)  # the system releases this one when its process dies
        for stale in folder.glob("*/lock"):
            stale.unlink()
        yield folder


@pytest.mark.long  # DeepSpeed compiles them
@pytest.mark.timeout(COMPILE_SECONDS + 400)
@pytest.mark.parametrize(("name", "stage"), [("FusedAdam", 0), ("DeepSpeedCPUAdam", 3)])
def test_deepspeed_adam_matches_torch_adam(
    deepspeed_ranks: RankPool, extensions_folder: Path, name: str, stage: int
) -> None:
    if shutil.which("ninja") is None:
        pytest.skip("DeepSpeed compiles with ninja, which is not on the PATH")
    deepspeed_ranks.run(compile_adam, 4, (name, str(extensions_folder)), timeout=COMPILE_SECONDS)
    for found, expected in deepspeed_ranks.run(beside_torch, 4, (name, Cell(stage))):
        torch.testing.assert_close(found, expected, rtol=0, atol=2e-4)  # the kernels round differently
