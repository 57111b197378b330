"""Ranks fetch the files that only other disks have."""

from __future__ import annotations

import errno
import os
from contextlib import closing
from itertools import accumulate
from unittest import mock

import pytest

from decent_opt.checkpoint import copying, disks
from decent_opt.communication import connect
from decent_opt.errors import ConfigError, Disagreement, PeerLost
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


@pytest.fixture
def small_chunks(monkeypatch):
    monkeypatch.setattr(copying, "_CHUNK_BYTES", 4)
    monkeypatch.setattr(copying, "_WINDOW", 3)


@pytest.mark.parametrize(("senders", "receivers"), [(1, 1), (3, 3), (3, 2), (1, 4)])
def test_the_ranks_of_both_hosts_share_one_file(tmp_path, monkeypatch, small_chunks, senders, receivers):
    text = "".join(map(str, range(200)))
    write(tmp_path, {"a/model": text, "b/.decent_partial_0": "left by a killed job" * 100, "b/.decent_partial_7": ""})
    chunks = []
    write_chunk = copying._write
    monkeypatch.setattr(copying, "_write", lambda *args: (chunks.append(args[1]), write_chunk(*args)))
    assert not any(fetch(tmp_path, *[("a", [])] * senders, *[("b", ["model"])] * receivers))
    assert (tmp_path / "b/model").read_text() == text
    assert sorted(path.name for path in (tmp_path / "b").iterdir()) == [".decent_copies", "model"]
    assert {chunk.sender for chunk in chunks} == set(range(senders))
    assert {chunk.receiver for chunk in chunks} == set(range(senders, senders + receivers))


def test_reading_runs_ahead_of_writing_by_a_bounded_amount(tmp_path, monkeypatch, small_chunks):
    write(tmp_path, {"a/model": "x" * 400})
    events = []
    for name, step in (("_read", 1), ("_write", -1)):
        call = getattr(copying, name)
        monkeypatch.setattr(copying, name, lambda *args, call=call, step=step: (events.append(step), call(*args)))
    assert not any(fetch(tmp_path, ("a", []), ("b", ["model"])))
    assert copying._WINDOW <= max(accumulate(events)) <= 2 * copying._WINDOW


@pytest.mark.parametrize("failing", ["_read", "_write"])
@pytest.mark.parametrize("start", [0, 200, 396])
def test_a_failure_on_one_rank_ends_the_copy_on_all_and_keeps_earlier_files(
    tmp_path, monkeypatch, small_chunks, failing, start
):
    write(tmp_path, {"a/1": "x" * 40, "a/2": "y" * 400, "a/3": "z" * 4000})
    original = getattr(copying, failing)
    seen = []

    def fail_once(path, chunk, message):
        seen.append(chunk)
        if (chunk.copy.name, chunk.start) == ("2", start):
            raise OSError(errno.ENOSPC, "No space left on device")
        original(path, chunk, message)

    needs = [("a", []), ("a", []), ("b", ["1", "2", "3"]), ("b", []), ("idle", [])]
    with monkeypatch.context() as patches:
        patches.setattr(copying, failing, fail_once)
        assert all("No space left on device" in error for error in fetch(tmp_path, *needs))
    assert len(seen) < 150
    assert {path.name for path in (tmp_path / "b").iterdir()} - {"1"} == {".decent_copies"}
    assert (tmp_path / "b/1").exists() or start == 0
    assert not any(fetch(tmp_path, *needs))
    assert all((tmp_path / "b" / name).read_text() == (tmp_path / "a" / name).read_text() for name in "123")


def test_the_file_that_marks_a_folder_as_complete_appears_last(tmp_path, monkeypatch, small_chunks):
    write(tmp_path, {"a/model": "x" * 400, "b/done": ""})
    published = []
    publish = copying._publish
    monkeypatch.setattr(copying, "_publish", lambda *args: (published.append(args[2].name), publish(*args)))

    def run(rank):
        disks.fetch_files(tmp_path / "abc"[rank], ["done", "model"] * (rank == 2), connect(), last="done")

    run_ranks(run, 3, "loopback")
    assert published == ["model", "done"]


def copy_from_a_rank_that_dies(rank, root):
    read = copying._read

    def read_or_leave(folder, chunk, message):
        if chunk.start > 200:
            raise PeerLost("this rank leaves", rank=None, round=-1)
        read(folder, chunk, message)

    with (
        mock.patch.multiple(copying, _CHUNK_BYTES=4, _read=read_or_leave),
        pytest.raises(PeerLost),
        closing(connect(timeout=10)) as transport,
    ):
        disks.fetch_files(root / "abb"[rank], ["model"], transport)


def test_a_lost_peer_ends_the_copy_and_leaves_no_partial_file(ranks, tmp_path):
    write(tmp_path, {"a/model": "x" * 400})
    ranks.run(copy_from_a_rank_that_dies, 3, (tmp_path,))
    assert [path.name for path in (tmp_path / "b").iterdir()] == [".decent_copies"]
