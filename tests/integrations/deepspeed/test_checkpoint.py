"""DeepSpeed checkpoints restore every replica, and export the average."""

from __future__ import annotations

import errno
import shutil
from contextlib import nullcontext
from inspect import signature
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor

from decent_opt.errors import Disagreement
from decent_opt.testing import RankPool
from tests.helpers.combinations import quick
from tests.integrations.deepspeed import small_deepspeed as small
from tests.integrations.deepspeed.small_deepspeed import Cell

pytest.importorskip("deepspeed", reason="deepspeed is not installed")
pytestmark = pytest.mark.timeout(200)


def resume(rank: int, cell: Cell, block: dict[str, Any], folder: str, optimizer: str) -> dict[str, Any]:
    """Seven steps at once, and the same seven with a new engine after the third, which is between two rounds."""
    scheduler = {"type": "WarmupLR", "params": {"warmup_max_lr": small.LR, "warmup_num_steps": 6}}
    named = {"type": optimizer, "params": {"lr": 1e-2, "torch_adam": True}} if optimizer != "SGD" else None
    config = small.settings(cell, block, scheduler=scheduler, **({"optimizer": named} if named else {}))
    whole = small.engine_of(cell, config, client=named is None)
    for step in small.train(whole, cell, rank, range(7)):
        if step == 2:
            whole.save_checkpoint(folder, client_state={"of": rank})
            saved = small.weights(whole)
    expected, rounds = small.masters(whole), whole.decent.rounds.group["decent_round"]
    whole.decent.close()
    new = small.engine_of(cell, config, client=named is None)
    path, client = new.load_checkpoint(folder)
    loaded = small.weights(new)
    for _ in small.train(new, cell, rank, range(3, 7)):
        pass
    found = {"equal": torch.equal(small.masters(new), expected), "loaded": torch.equal(loaded, saved)}
    assert path is not None
    found |= {"rounds": (new.decent.rounds.group["decent_round"], rounds), "client": client["of"]}
    new.decent.close()
    return {**found, "weights": loaded}


RESUMED: list[tuple[Cell, dict[str, Any], str]] = [
    (Cell(0, algorithm="cpd", groups=2), {"outer_momentum": 0.4, "order": "paper"}, "SGD"),
    (Cell(0, "bf16", accumulation=2), {"overlap_steps": 2}, "AdamW"),
    (Cell(1, "bf16", "cpd"), {}, "AdamW"),
    (Cell(2, groups=2), {"warmup_steps": 1, "outer_momentum": 0.4}, "SGD"),
    (Cell(3, algorithm="cpd", accumulation=2), {"order": "paper"}, "SGD"),
    (Cell(3, "bf16"), {"momentum_sync": "average"}, "AdamW"),
]


@pytest.mark.parametrize(("cell", "options", "optimizer"), quick(RESUMED[::3], RESUMED), ids=str)
def test_interrupted_training_equals_uninterrupted(
    deepspeed_ranks: RankPool, tmp_path: Path, cell: Cell, options: dict[str, Any], optimizer: str
) -> None:
    block = {**small.block_of(cell), **options}
    found = deepspeed_ranks.run(resume, 4, (cell, block, str(tmp_path), optimizer))
    for f in found:
        assert f["loaded"] and f["equal"]
        assert f["rounds"] == (3, 3)
    shards = 2 if cell.stage else 1
    assert not torch.equal(found[0]["weights"], found[shards]["weights"])  # or there would be little to save
    writers = 1 if cell.stage == 3 else shards  # DeepSpeed itself has the first of a shard group write it, or everyone
    assert [f["client"] for f in found] == [rank // writers * writers for rank in range(4)]
    assert (tmp_path / "latest").read_text() == "global_step3"


def elsewhere(rank: int, cell: Cell, folder: str, exact: bool, saves: bool) -> tuple[Tensor, int]:
    """The average that is saved, or what is opened; and the steps that were counted."""
    engine = small.engine_of(cell, small.settings(cell, small.block_of(cell, exact_checkpoints=exact)))
    if saves:
        for _ in small.train(engine, cell, rank, range(3)):
            pass
        assert engine.save_checkpoint(folder)
        with engine.averaged():
            found = small.weights(engine)
    else:
        assert engine.load_checkpoint(folder)[0] is not None
        found = small.weights(engine)
        for _ in small.train(engine, cell, rank, range(3, 6)):
            pass
    steps = engine.decent.rounds.group["decent_step"]
    engine.decent.close()
    return found, steps


@pytest.mark.parametrize(
    ("stage", "exact"), quick([(2, True), (0, False)], [(s, e) for s in (0, 2, 3) for e in (True, False)])
)
def test_new_replica_count_resumes_from_average(
    deepspeed_ranks: RankPool, tmp_path: Path, stage: int, exact: bool
) -> None:
    cell = Cell(stage, algorithm="cpd")
    average, _ = deepspeed_ranks.run(elsewhere, 4, (cell, str(tmp_path), exact, True))[0]
    assert (tmp_path / "replica-1").exists() == exact
    for found, steps in deepspeed_ranks.run(elsewhere, 2, (cell, str(tmp_path), exact, False)):
        torch.testing.assert_close(found, average, rtol=0, atol=1e-6)
        assert steps == 6


def without_frozen(rank: int, folder: str, saves: bool) -> Tensor:
    """Save or load as the Trainer does with PEFT, and return the replicas' average."""
    from decent_opt.integrations.deepspeed import initialize

    small.ready()
    cell = Cell(0)
    model = small.net()
    model[0].requires_grad_(False)
    config = small.settings(cell, small.block_of(cell))
    engine = initialize(model=model, optimizer=small.sgd(model[2]), config=config)[0]
    if saves:
        list(small.train(engine, cell, rank, range(3)))
        assert "exclude_frozen_parameters" in signature(engine.save_checkpoint).parameters
        engine.save_checkpoint(folder, exclude_frozen_parameters=True)
    else:
        engine.load_checkpoint(folder, load_module_strict=False)
    with engine.averaged():
        average = small.weights(engine)
    engine.decent.close()
    return average


def test_the_trainer_can_leave_out_frozen_weights(deepspeed_ranks: RankPool, tmp_path: Path) -> None:
    average = deepspeed_ranks.run(without_frozen, 4, (str(tmp_path), True))[0]
    saved = [torch.load(file, weights_only=False)["module"] for file in tmp_path.rglob("*_model_states.pt")]
    assert [set(module) for module in saved] == [{"2.weight", "2.bias"}] * 4
    for ranks in (4, 2):  # Two ranks load the mean, which they sum in another order.
        for found in deepspeed_ranks.run(without_frozen, ranks, (str(tmp_path), False)):
            torch.testing.assert_close(found, average, rtol=0, atol=1e-6)


def export(rank: int, cell: Cell, folder: str) -> tuple[Tensor, Tensor]:
    more = {"zero_optimization": {"stage": cell.stage, "stage3_gather_16bit_weights_on_model_save": True}}
    engine = small.engine_of(cell, small.settings(cell, small.block_of(cell), **more))
    for _ in small.train(engine, cell, rank, range(3)):
        pass
    before = small.weights(engine)
    assert engine.save_16bit_model(folder, "model.bin")
    after = small.weights(engine)
    engine.decent.close()
    return before, after


@pytest.mark.parametrize(
    "cell",
    [
        Cell(0),
        Cell(0, "bf16"),
        pytest.param(Cell(2), marks=pytest.mark.long),
        pytest.param(Cell(3, "bf16"), marks=pytest.mark.long),
    ],
    ids=str,
)
def test_export_writes_average(deepspeed_ranks: RankPool, tmp_path: Path, cell: Cell) -> None:
    found = deepspeed_ranks.run(export, 4, (cell, str(tmp_path)))
    model = torch.load(tmp_path / "model.bin", weights_only=True)
    average = torch.stack([before for before, _ in found]).mean(0)
    exported = torch.cat([model[name].float().reshape(-1) for name, _ in small.net().named_parameters()])
    # bfloat16: the average of the masters is rounded, not that of what is rounded.
    assert float((exported - average).abs().max()) < (1e-7 if cell.dtype == "fp32" else 2e-3)
    assert all(torch.equal(before, after) for before, after in found)
    assert not torch.equal(found[0][0], found[3][0])


def from_plain(rank: int, cell: Cell, folder: str) -> tuple[bool, int, str]:
    """Load what plain DeepSpeed has saved, then what there is no part for; say whether all was taken over."""
    small.ready()
    plain = small.engine_of(Cell(0), small.settings(Cell(0)))
    for _ in small.train(plain, Cell(0), rank, range(2)):
        pass
    plain.save_checkpoint(folder + "/plain")
    saved = small.weights(plain)
    engine = small.engine_of(cell, small.settings(cell, small.block_of(cell)))
    engine.load_checkpoint(folder + "/plain")
    taken = torch.equal(small.weights(engine), saved)
    begun = engine.decent.rounds.group["decent_step"]
    engine.save_checkpoint(folder + "/ours", tag="t")
    if rank == 1:
        Path(folder, "ours", "replica-1", "t", "decent_rank_1.pt").unlink()
    try:
        engine.load_checkpoint(folder + "/ours", tag="t")
    except Exception as error:
        message = f"{type(error).__name__}: {error}"
    engine.decent.close()
    return taken, begun, message


def test_a_checkpoint_of_plain_deepspeed_and_one_that_lacks_a_part(deepspeed_ranks: RankPool, tmp_path: Path) -> None:
    found = deepspeed_ranks.run(from_plain, 4, (Cell(0), str(tmp_path)))
    assert [(taken, begun) for taken, begun, _ in found] == [(True, 0)] * 4
    assert all(
        message.startswith("Disagreement: part of a checkpoint must be the same on all ranks")
        for _, _, message in found
    )


def from_copies(rank: int, cell: Cell, base: str) -> tuple[bool, list[str]]:
    """Load a copy at a path of this rank's own, then what is no longer the same on all."""
    engine = small.engine_of(cell, small.settings(cell, small.block_of(cell)))
    for _ in small.train(engine, cell, rank, range(3)):
        pass
    engine.save_checkpoint(f"{base}/shared")
    saved, own = small.weights(engine), f"{base}/machine-{rank}"
    torch.distributed.barrier()
    shutil.copytree(f"{base}/shared", own)
    engine.load_checkpoint(own)
    same, messages = torch.equal(small.weights(engine), saved), []
    for change in (lambda: Path(own, "latest").write_text("global_step2"), lambda: shutil.rmtree(own)):
        if rank == 1:
            change()
        with pytest.raises(Disagreement) as error:
            engine.load_checkpoint(own)
        messages.append(str(error.value))
    engine.decent.close()
    return same, messages


def test_machines_load_copies_at_different_paths(deepspeed_ranks: RankPool, tmp_path: Path) -> None:
    for same, (elsewhere, gone) in deepspeed_ranks.run(from_copies, 2, (Cell(0), str(tmp_path))):
        assert same
        assert (
            elsewhere.startswith("tag of the checkpoint must be the same on all ranks")
            and "'global_step2' on rank" in elsewhere
        )
        assert gone.startswith("tag of the checkpoint must be the same on all ranks")
        assert "none, without a file 'latest' on rank" in gone


def fill_disk(rank: int, cell: Cell, folder: Path, exact: bool) -> None:
    engine = small.engine_of(cell, small.settings(cell, small.block_of(cell, exact_checkpoints=exact)))
    list(small.train(engine, cell, rank, range(2)))
    engine.save_checkpoint(folder, "kept")
    before = set(folder.rglob("*"))
    failures = [(0, "torch.save"), (1, "os.makedirs")]
    failures.append((1, "torch.save") if exact else (0, "deepspeed.runtime.engine.copyfile"))
    for failing, write in failures:
        torch.distributed.barrier()
        weights = small.weights(engine)
        full = mock.patch(write, side_effect=OSError(errno.ENOSPC, "full")) if rank == failing else nullcontext()
        with full, pytest.raises(OSError, match=rf"No space left on device \(rank {failing}\)"):
            engine.save_checkpoint(folder, "lost")
        assert set(folder.rglob("*")) == before
        assert torch.equal(small.weights(engine), weights)
    list(small.train(engine, cell, rank, range(2, 4)))
    engine.load_checkpoint(folder)
    assert engine.global_steps == 2
    engine.decent.close()


@pytest.mark.parametrize(("stage", "exact"), [(0, True), (2, False)])
def test_a_full_disk_raises_on_all_ranks_and_keeps_the_earlier_checkpoint(
    deepspeed_ranks: RankPool, tmp_path: Path, stage: int, exact: bool
) -> None:
    deepspeed_ranks.run(fill_disk, 4 if stage else 2, (Cell(stage=stage), tmp_path, exact))
