"""A save that the script calls raises if it fails, and leaves the earlier checkpoint as the latest."""

import errno
import os
import time
from contextlib import nullcontext, suppress
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from decent_opt import ConfigError, checkpoint
from decent_opt.checkpoint.disk_full import is_full
from tests.checkpoint.training import made, train

FULL = OSError(errno.ENOSPC, "full")


@pytest.mark.parametrize("write", ["os.fsync", "pathlib.Path.mkdir"])
@pytest.mark.parametrize("in_background", [False, True])
def test_a_failed_part_raises(tmp_path, write, in_background):
    model = torch.nn.Linear(2, 2)
    save = checkpoint.async_save if in_background else checkpoint.save
    with mock.patch(write, side_effect=FULL), pytest.raises(OSError, match="No space left"):
        save(tmp_path / "lost", model=model).result()
    assert not list(tmp_path.glob("lost/*"))


FAILURES = [
    (1, "os.fsync", FULL, r"No space left on device \(rank 1\)"),
    (0, "pathlib.Path.replace", OSError(errno.EDQUOT, "quota"), r"No space left on device \(rank 0\)"),
    (1, "os.fsync", OSError(errno.EIO, "broken disk"), "rank 1 has failed: .*broken disk"),
    (0, "pathlib.Path.mkdir", PermissionError(errno.EACCES, "read-only"), "read-only"),
]


def fail_saves(rank, root, in_background, exact, options):
    model, optimizer = made(**options)

    def save(name):
        given = {"model": model, "optimizer": optimizer, "exact": exact}
        if in_background:
            future = checkpoint.async_save(root / name, **given)
            train(model, optimizer, rank, 2)  # Rounds and the vote must not disturb each other.
            assert future.result()
        else:
            checkpoint.save(root / name, **given)

    save("kept")
    for failing, write, error, message in FAILURES:
        fault = mock.patch(write, side_effect=error) if rank == failing else nullcontext()
        with fault, pytest.raises(OSError, match=message):
            save("next")
        dist.barrier()
        assert not list(root.glob("next/*"))
        dist.barrier()
    assert checkpoint.latest(root) == root / "kept"
    save("next")
    assert checkpoint.latest(root) == root / "next"  # No barrier is needed.
    optimizer.close()


@pytest.mark.parametrize("exact", [True, False])
@pytest.mark.parametrize("in_background", [False, True])
def test_a_failed_save_raises_on_all_ranks(ranks, tmp_path, in_background, exact):
    ranks.run(fail_saves, 2, (tmp_path, in_background, exact, {}))


def test_a_failed_save_raises_on_all_ranks_that_may_lose_peers(ranks, tmp_path):
    ranks.run(fail_saves, 2, (tmp_path, True, True, {"on_peer_loss": "continue"}))


def save_with_slow_disk(rank, root):
    model, optimizer = made(on_peer_loss="continue", timeout=0.5)
    with mock.patch("os.fsync", side_effect=lambda _: time.sleep(0.4 * rank)):
        checkpoint.save(root, model=model, optimizer=optimizer)
    optimizer.close()


def test_a_slow_disk_is_no_lost_peer(ranks, tmp_path):
    ranks.run(save_with_slow_disk, 2, (tmp_path,))


def save_over_one_part(rank, root):
    checkpoint.save(root / f"old-{rank}", extra=rank)
    for save in (checkpoint.save, checkpoint.async_save):
        with pytest.raises(ConfigError, match="folder must be new"):
            save(root / "old-0", extra=None)
    assert checkpoint.load(root / f"old-{rank}") == rank


def test_a_part_that_exists_on_one_rank_stops_all_and_stays(ranks, tmp_path):
    ranks.run(save_over_one_part, 2, (tmp_path,))


def save_in_group(rank, root):
    group = dist.new_group([1, 2])
    if rank:
        assert checkpoint.async_save(root, extra=rank, process_group=group).result()
        assert checkpoint.load(root, process_group=group) == rank
    dist.barrier()


def test_only_the_ranks_of_the_group_vote(ranks, tmp_path):
    ranks.run(save_in_group, 3, (tmp_path,))


def count_groups(rank, root):
    counts = []
    for step in range(4):
        checkpoint.async_save(root / str(step), extra=step).result()
        dist.barrier()
        counts.append(len(dist.distributed_c10d._world.pg_map))
    return counts


def test_background_saves_leave_no_growing_number_of_groups(ranks, tmp_path):
    for first, *_, last in ranks.run(count_groups, 2, (tmp_path,)):
        assert last <= first + 1  # The thread of the save before may not have ended yet.


def resume_from_own_disks(rank, root):
    disk = root / str(rank)
    checkpoint.save(disk / "exact", extra=1)
    assert checkpoint.load(checkpoint.latest(disk)) == 1
    checkpoint.save(disk / "average", extra=2, exact=False)
    assert checkpoint.load(checkpoint.latest(disk)) == 2
    checkpoint.async_save(disk / "background", extra=3).result()
    assert checkpoint.load(checkpoint.latest(disk)) == 3
    with mock.patch("decent_opt.checkpoint.disk_full.share_outcome", side_effect=SystemExit), suppress(SystemExit):
        checkpoint.save(disk / "killed before the vote", extra=4)
    assert checkpoint.load(checkpoint.latest(disk)) == 3


def test_latest_finds_a_checkpoint_that_is_spread_over_disks(ranks, tmp_path):
    ranks.run(resume_from_own_disks, 2, (tmp_path,))


@pytest.mark.parametrize(("inodes", "free", "expected"), [(100, 0, True), (100, 50, False), (0, 0, False)])
def test_a_disk_without_inodes_is_full(tmp_path, inodes, free, expected):
    disk = SimpleNamespace(f_files=inodes, f_favail=free, f_bavail=2**20, f_frsize=4096)
    with mock.patch.object(os, "statvfs", return_value=disk):
        assert is_full(RuntimeError("Parent directory does not exist."), tmp_path / "new") == expected
