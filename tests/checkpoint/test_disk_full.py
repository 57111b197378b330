"""A save that the script calls raises if it fails, and leaves the earlier checkpoint as the latest."""

import errno
import os
from contextlib import nullcontext
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from decent_opt import checkpoint
from decent_opt.checkpoint.disk_full import is_full

FULL = OSError(errno.ENOSPC, "full")


@pytest.mark.parametrize("write", ["os.fsync", "pathlib.Path.mkdir"])
@pytest.mark.parametrize("in_background", [False, True])
def test_a_failed_part_raises(tmp_path, write, in_background):
    model = torch.nn.Linear(2, 2)
    save = checkpoint.async_save if in_background else checkpoint.save
    with mock.patch(write, side_effect=FULL), pytest.raises(OSError, match="No space left"):
        save(tmp_path / "lost", model=model).result()
    assert not list(tmp_path.glob("lost/*"))


def save_average(rank, root, write):
    model = torch.nn.Linear(2, 2)
    checkpoint.save(root / "step-1", model=model, exact=False)
    full = mock.patch(write, side_effect=FULL) if rank == 1 else nullcontext()
    with full, pytest.raises(OSError, match=r"No space left on device \(rank 1\)"):
        checkpoint.save(root / "step-2", model=model, exact=False)
    dist.barrier()
    return list(root.glob("step-2/*"))


@pytest.mark.parametrize("write", ["os.fsync", "pathlib.Path.touch"])
def test_a_collective_save_raises_on_all_ranks(ranks, tmp_path, write):
    assert ranks.run(save_average, 2, (tmp_path, write)) == [[], []]


@pytest.mark.parametrize(("inodes", "free", "expected"), [(100, 0, True), (100, 50, False), (0, 0, False)])
def test_a_disk_without_inodes_is_full(tmp_path, inodes, free, expected):
    disk = SimpleNamespace(f_files=inodes, f_favail=free, f_bavail=2**20, f_frsize=4096)
    with mock.patch.object(os, "statvfs", return_value=disk):
        assert is_full(RuntimeError("Parent directory does not exist."), tmp_path / "new") == expected
