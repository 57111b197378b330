"""Ranks fetch the files that only other disks have."""

from __future__ import annotations

import os

import pytest

from decent_opt.checkpoint import copying, disks
from decent_opt.communication import connect
from decent_opt.errors import ConfigError, Disagreement
from decent_opt.testing import run_ranks

pytestmark = pytest.mark.timeout(60)


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def fetch(root, *needs):
    """Run one rank for each pair of a disk and its needed names, and return the ranks' errors."""

    def run(rank):
        try:
            disks.fetch_files(root / needs[rank][0], needs[rank][1], connect())
        except ConfigError as error:
            return str(error)

    return run_ranks(run, len(needs), "loopback")


def test_files_cross_in_all_directions_and_once_per_disk(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(copying, "_CHUNK_BYTES", 4)
    monkeypatch.setattr(disks, "_LONG_BYTES", 1)
    write(tmp_path, {"a/sub/1": "0123456789", "b/2": "", "c/0": "abcd", "a/.seen-by-rank-1": "left by a killed job"})
    assert not any(fetch(tmp_path, ("a", ["0"]), ("b", ["sub/1"]), ("b", ["sub/1"]), ("c", ["2"])))
    assert [(tmp_path / name).read_text() for name in ("a/0", "b/sub/1", "c/2")] == ["abcd", "0123456789", ""]
    said = capsys.readouterr().err
    assert "copying 0.014 kB" in said
    assert said.index("now node 2") < said.index("now node 0") < said.index("now node 1")


def test_a_copy_is_replaced_once_its_original_is_saved_again(tmp_path):
    for time, disk in enumerate("aab", 1):
        write(tmp_path, {f"{disk}/model": str(time)})
        os.utime(tmp_path / disk / "model", (time, time))
        assert not any(fetch(tmp_path, ("a", ["model"]), ("b", ["model"])))
        assert [file.read_text() for file in tmp_path.glob("*/model")] == [str(time)] * 2


def test_all_ranks_name_a_lost_file_before_anything_is_copied(tmp_path):
    write(tmp_path, {"a/1": "x"})
    assert all("none has shard-0." in error for error in fetch(tmp_path, ("a", ["shard-0"]), ("b", ["1"])))
    assert not (tmp_path / "b").exists()


@pytest.mark.parametrize("name", ["../outside", "sub/../../outside", "ABSOLUTE", "link/outside"])
def test_no_name_leads_out_of_the_folder(tmp_path, name):
    write(tmp_path, {"a/outside": "x", "a/out/link/outside": "x", "a/out/sub/file": "", "b/out/file": ""})
    (tmp_path / "b/out/link").symlink_to("..")
    name = name.replace("ABSOLUTE", str(tmp_path / "b/outside"))
    assert all(name in error for error in fetch(tmp_path, ("a/out", []), ("b/out", [name])))
    assert [path.name for path in (tmp_path / "b").iterdir()] == ["out"]


def test_a_chunk_that_is_damaged_on_its_way_leaves_no_file(tmp_path, monkeypatch):
    read = copying._read

    def read_and_damage(folder, chunk, message):
        read(folder, chunk, message)
        message[-1] ^= chunk.start > 0

    monkeypatch.setattr(copying, "_CHUNK_BYTES", 4)
    monkeypatch.setattr(copying, "_read", read_and_damage)
    write(tmp_path, {"a/model": "0123456789"})
    assert all("model arrived damaged" in error for error in fetch(tmp_path, ("a", []), ("b", ["model"])))
    assert [path.name for path in (tmp_path / "b").iterdir()] == [".decent_copies"]


def test_an_unusable_checkpoint_says_how_to_start_over(tmp_path):
    advice = "To start over, .* on every host"
    with pytest.raises(ConfigError, match=advice):
        raise disks.lost_files(tmp_path, ["model"])

    def run(rank):
        with pytest.raises(Disagreement, match=advice):
            disks.fetch_files(tmp_path / str(rank), [], connect())

    write(tmp_path, {"0/.decent_save": "one", "1/.decent_save": "another"})
    run_ranks(run, 2, "loopback")
