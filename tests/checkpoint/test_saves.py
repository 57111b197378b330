"""A resume uses only the latest of the saves that have gone to one folder on several disks."""

import os
import shutil

import pytest
import torch

from decent_opt.checkpoint import disks
from decent_opt.checkpoint.saves import SavedFiles, SaveId, keep_latest_save, label_folder, label_random_state
from decent_opt.communication import connect
from decent_opt.errors import DecentError
from decent_opt.testing import run_ranks

pytestmark = pytest.mark.timeout(60)
FILES = SavedFiles(common=("model*",), on_each_disk=("full",), random_state="random_{}")


def save(root, hosts, run, number=1, *, has_id=True, is_finished=True, name="out"):
    """Save as a framework does, with rank r on the disk `hosts[r]`. Each file holds the name of its save."""
    for rank, host in enumerate(hosts):
        folder = root / host / name
        (folder / "decent_blocks").mkdir(parents=True, exist_ok=True)
        if has_id and rank == 0:
            label_folder(folder, SaveId(run, number), is_finished)
        for file in ["full", f"random_{rank}", f"decent_blocks/model-0-rank-{rank}.pt"] + ["model"] * (rank == 0):
            torch.save(f"{run}{number}", folder / file)
        if has_id:
            label_random_state(folder / f"random_{rank}", SaveId(run, number))


def resume(root, hosts, names=("out", "out")):
    """Return the saves from which each rank has loaded files, or its error."""

    def load(rank):
        folder = root / hosts[rank] / names[rank]
        patterns = ["decent_save.json", "model", "full", f"random_{rank}", f"decent_blocks/*-{rank}.pt"]
        try:
            keep_latest_save(folder, FILES, connect())
        except DecentError as error:
            return str(error)
        disks.fetch_matching(folder, patterns, connect())
        return [torch.load(file) for pattern in patterns[1:] for file in folder.glob(pattern)]

    return run_ranks(load, len(hosts), "loopback")


def contents(root):
    return {file: file.read_bytes() for file in root.rglob("*") if file.is_file()}


@pytest.mark.parametrize("order", ["ab", "ba", "ca"])
@pytest.mark.parametrize("earlier", ["another run", "the same run", "an earlier release"])
def test_only_the_later_save_is_loaded_after_hosts_have_swapped(tmp_path, order, earlier):
    save(tmp_path, "ab", "new" if earlier == "the same run" else "old", has_id=earlier != "an earlier release")
    save(tmp_path, "ba", "new", 2)
    shutil.copytree(tmp_path / "b", tmp_path / "c", copy_function=shutil.copy)  # to a new host, with new times
    assert resume(tmp_path, order) == [["new2"] * 4] * 2
    assert resume(tmp_path, order[::-1]) == [["new2"] * 4] * 2


@pytest.mark.parametrize("hosts", ["ab", "aa"])
def test_a_save_by_one_rank_does_not_get_earlier_random_states(tmp_path, hosts, caplog):
    save(tmp_path, hosts, "run", 1)
    resume(tmp_path, hosts)
    save(tmp_path, "a", "run", 2)
    assert resume(tmp_path, hosts) == [["run2"] * 4, ["run2"] * 2]
    assert "Ranks [1] resume without their random states" in caplog.text


def test_files_that_may_exist_nowhere_else_are_kept(tmp_path, caplog):
    save(tmp_path, "ab", "run", 1)
    (tmp_path / "a/out/model_ema").write_text("the script's own")
    backup = shutil.copytree(tmp_path / "a", tmp_path / "backup")
    save(tmp_path, "ab", "run", 2)
    resume(tmp_path, "ab")
    shutil.rmtree(tmp_path / "a")
    backup.rename(tmp_path / "a")  # A rollback on one host looks like a disk that has missed a save.
    before = contents(tmp_path / "a")
    resume(tmp_path, "ab")
    assert set(before.values()) <= set(contents(tmp_path / "a").values())
    assert "full, model, model_ema" in caplog.text
    assert "on ranks [0]" in caplog.text


def test_outdated_copies_take_no_space(tmp_path, caplog):
    for number in (1, 2):
        save(tmp_path, "a", "run", number)
        (tmp_path / "b/out").mkdir(parents=True, exist_ok=True)
        assert resume(tmp_path, "ab")[1] == [f"run{number}"] * 2
    assert not list(tmp_path.rglob(".decent_replaced"))
    assert not caplog.text


@pytest.mark.parametrize("later", ["has no ID", "continues a run that was copied"])
def test_a_later_save_is_not_taken_for_a_replaced_one(tmp_path, later):
    save(tmp_path, "ab", "old")
    for file in contents(tmp_path):
        os.utime(file, (1e9, 1e9))
    if later == "has no ID":
        save(tmp_path, "ba", "plain", has_id=False)
    else:
        shutil.rmtree(tmp_path / "b")
        shutil.copytree(tmp_path / "a", tmp_path / "b")
        save(tmp_path, "b", "fork")
        save(tmp_path, "a", "old", 2)
    before = contents(tmp_path)
    assert all("must come from one save" in error for error in resume(tmp_path, "ab"))
    assert contents(tmp_path) == before


@pytest.mark.parametrize("fault", ["unrelated", "another name", "interrupted", "writer lost"])
def test_no_file_changes_without_a_finished_save_that_replaces_the_others(tmp_path, fault):
    save(tmp_path, "ab", "old")
    save(tmp_path, "cd" if fault == "unrelated" else "ba", "new", is_finished=fault != "interrupted")
    names = ("out", "renamed" if fault == "another name" else "out")
    (tmp_path / "b/out").rename(tmp_path / "b" / names[1])
    if fault == "writer lost":
        shutil.rmtree(tmp_path / "b")
    before = contents(tmp_path)
    assert all(
        "must come from one save" in error for error in resume(tmp_path, "ac" if fault == "unrelated" else "ab", names)
    )
    assert contents(tmp_path) == before


def test_shards_keep_their_id_in_a_copy_and_lose_it_when_overwritten_on_one_disk(tmp_path):
    def save_shards(rank, hosts):
        folder = tmp_path / hosts[rank]
        disks.begin_shards(folder, ["shard*"], disks.ranks_on_disk(folder, connect()), connect())
        (folder / f"shard{rank}").touch()

    def fetch(rank, hosts):
        disks.fetch_files(tmp_path / hosts[rank], [f"shard{1 - rank}"], connect())

    run_ranks(save_shards, 2, "loopback", ("ab",))
    run_ranks(lambda rank: disks.fetch_files(tmp_path / "ac"[rank], ["shard0"], connect()), 2, "loopback")
    run_ranks(save_shards, 2, "loopback", ("aa",))

    def check(rank, hosts):
        with pytest.raises(DecentError, match="must come from one save"):
            fetch(rank, hosts)

    for hosts in ("ab", "ac"):
        run_ranks(check, 2, "loopback", (hosts,))
