"""Checkpoints of ZeRO across two hosts of two ranks, each host with its own disk."""

import errno
import shutil
from contextlib import nullcontext
from inspect import signature
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from decent_opt.errors import ConfigError, Disagreement
from tests.integrations.deepspeed.sharded_engines import BF16, build, masters
from tests.integrations.deepspeed.training import train

pytestmark = pytest.mark.timeout(300)


def engine_of(stage, options):
    return build(stage, options, gradient_accumulation_steps=1, **BF16)


def files_in(folder):
    return {path.relative_to(folder) for path in folder.rglob("*")}


def on_rank_0(function, *args, **kwargs):
    dist.barrier()
    if dist.get_rank() == 0:
        function(*args, **kwargs)
    dist.barrier()


def resume(rank, stage, root):
    disk = root / "aabb"[rank]
    engine = engine_of(stage, {})
    assert engine.load_checkpoint(disk) == (None, None)
    train(engine, rank, range(1))
    assert engine.save_checkpoint(save_dir=disk, client_state={"epoch": 7}) is True
    engine.save_checkpoint(root / "shared")
    saved = masters(engine)
    train(engine, rank, range(1, 2))
    expected = masters(engine)

    engine = engine_of(stage, {})
    assert engine.load_checkpoint(load_dir=disk)[1]["epoch"] == 7
    train(engine, rank, range(1, 2))
    assert torch.equal(masters(engine), expected)

    for host in "ab":
        on_rank_0(shutil.copytree, root / host, root / "union", dirs_exist_ok=True)
    plain = engine_of(stage, None)
    plain.load_checkpoint(root / "union")
    assert torch.equal(masters(plain), saved)
    plain.save_checkpoint(root / "plain")
    assert signature(engine.save_checkpoint) == signature(plain.save_checkpoint)
    assert signature(engine.load_checkpoint) == signature(plain.load_checkpoint)


@pytest.mark.parametrize("stage", [pytest.param(1, marks=pytest.mark.long), 2, 3])
def test_resumes_bit_exactly_from_deepspeeds_own_files(deepspeed_ranks, tmp_path, stage):
    deepspeed_ranks.run(resume, 4, (stage, tmp_path))
    (tmp_path / "union/global_step1/.decent_save").unlink()
    assert files_in(tmp_path / "union") == files_in(tmp_path / "shared") == files_in(tmp_path / "plain")


def load_mismatched(rank, stage, root):
    disk = root / "aabb"[rank]
    engine = engine_of(stage, {})
    engine.save_checkpoint(disk / "older", "same")
    train(engine, rank, range(1))
    engine.save_checkpoint(disk, "same")
    with pytest.raises(Disagreement, match="must come from one save"):
        engine.load_checkpoint(disk if rank < 2 else disk / "older")
    on_rank_0((root / "b/older/same/.decent_save").unlink)  # Earlier releases did not write it.
    with pytest.raises(Disagreement, match="step of the checkpoint"):
        engine.load_checkpoint(disk if rank < 2 else disk / "older")
    on_rank_0((root / "b/latest").write_text, "other")
    with pytest.raises(Disagreement, match="tag of the checkpoint"):
        engine.load_checkpoint(disk)
    on_rank_0((root / "b/latest").unlink)
    engine.load_checkpoint(disk)
    assert engine.global_steps == 1
    on_rank_0((root / "b/same/bf16_zero_pp_rank_3_mp_rank_00_optim_states.pt").unlink)
    with pytest.raises(ConfigError, match=r"none has bf16_zero_pp_rank_3_mp_rank_00_optim_states.pt\."):
        engine.load_checkpoint(disk)
    on_rank_0(shutil.rmtree, root / "b")
    with pytest.raises(ConfigError, match=r"none has bf16_zero_pp_rank_2_\S+ bf16_zero_pp_rank_3_"):
        engine.load_checkpoint(disk)


@pytest.mark.parametrize("stage", [2, pytest.param(3, marks=pytest.mark.long)])
def test_disks_that_do_not_match_raise_on_every_rank(deepspeed_ranks, tmp_path, stage):
    deepspeed_ranks.run(load_mismatched, 4, (stage, tmp_path))


def fill_disks(rank, root):
    disk = root / "aabb"[rank]
    engine = engine_of(2, {"bits": 2})
    engine.save_checkpoint(disk, "kept")
    before = files_in(disk)
    writes = [(3, "torch.save"), (0, "deepspeed.runtime.engine.copyfile"), (2, "pathlib.Path.write_text")]
    for failing, write in [*writes, (1, "pathlib.Path.touch"), (3, "os.makedirs")]:
        dist.barrier()
        full = mock.patch(write, side_effect=OSError(errno.ENOSPC, "full")) if rank == failing else nullcontext()
        with full, pytest.raises(OSError, match=rf"No space left on device \(rank {failing}\)"):
            engine.save_checkpoint(disk, "lost")
        dist.barrier()
        assert files_in(disk) == before
    dist.barrier()
    broken = mock.patch("torch.save", side_effect=OSError(errno.EIO, "broken disk")) if rank == 3 else nullcontext()
    with broken, pytest.raises((OSError, ConfigError), match="broken disk"):
        engine.save_checkpoint(disk, "lost")
    assert (disk / "latest").read_text("utf-8") == "kept"


def test_a_full_disk_keeps_the_earlier_checkpoint_on_all_hosts(deepspeed_ranks, tmp_path):
    deepspeed_ranks.run(fill_disks, 4, (tmp_path,))
