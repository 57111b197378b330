"""Damaged, incomplete, mixed and malicious checkpoints are reported, and never loaded."""

from __future__ import annotations

import logging
import os
import pickle
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint import metadata as dcp_metadata
from torch.distributed.checkpoint.api import CheckpointException
from typer.testing import CliRunner, Result

from decent_opt import ConfigError, Decentralized, checkpoint
from decent_opt.checkpoint.files import Part
from decent_opt.checkpoint.storage import Storage, store
from decent_opt.checkpoint.unpickling import RestrictedReader, parse_metadata
from decent_opt.cli import app
from decent_opt.testing import RankPool, run_ranks, seeded

pytestmark = [pytest.mark.timeout(60), pytest.mark.filterwarnings("ignore:torch.distributed is disabled")]

DATA = "__0_0.distcp"


def build(**options: Any) -> tuple[nn.Linear, Decentralized]:
    with seeded(0):
        model = nn.Linear(8, 8)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return model, Decentralized(optimizer, model=model, **(options or {"algorithm": "pd", "period": 3}))


def train(rank: int, runs: Path, options: dict[str, Any]) -> bytes:
    """Save steps 1 and 2, and return the last weight."""
    model, optimizer = build(**options)
    for step in (1, 2):
        model(torch.full((1, 8), rank + 1.0)).sum().backward()
        optimizer.step()
        checkpoint.save(runs / f"step-{step}", model=model, optimizer=optimizer)
    optimizer.close()
    return model.weight.detach().numpy().tobytes()


def load_error(rank: int, folder: Path, options: dict[str, Any]) -> str:
    model, optimizer = build(**options)
    with pytest.raises(ConfigError) as error:
        checkpoint.load(folder, model=model, optimizer=optimizer)
    optimizer.close()
    return str(error.value)


def command(*words: object) -> Result:
    return CliRunner().invoke(app, ["checkpoint", *map(str, words)])


def assert_reported(folder: Path, expected: str) -> None:
    """Every rank of `load` on 1, 2 and 3 ranks says `expected` once, and so do `show` and `export`."""
    for size in (1, 2, 3):
        errors = run_ranks(load_error, size, "loopback", (folder, {}), timeout=20)
        assert [error.count(expected) for error in errors] == [1] * size, errors
    shown = command("show", folder)
    assert shown.exit_code == 1 and expected in shown.output
    out = folder.parent / "out"
    exported = command("export", folder, out)
    assert exported.exit_code == 2 and expected in exported.output
    assert not list(out.glob("*"))


def flip(file: Path, position: int) -> None:
    data = bytearray(file.read_bytes())
    data[position] ^= 0x10
    file.write_bytes(data)


def halve(file: Path) -> None:
    os.truncate(file, file.stat().st_size // 2)


@pytest.mark.parametrize("rank", [0, 1])
def test_a_flipped_bit_in_a_weight_is_reported(rank: int, tmp_path: Path) -> None:
    weight = run_ranks(train, 2, "loopback", (tmp_path, {}))[rank]
    file = tmp_path / "step-2" / f"rank-{rank}-of-2" / DATA
    flip(file, file.read_bytes().index(weight))
    assert_reported(tmp_path / "step-2", f"{file}' cannot be read: the checksum of '/model/weight' does not match")


@pytest.mark.parametrize(
    ("rank", "name", "damage"),
    [
        (1, DATA, halve),
        (0, DATA, Path.unlink),
        (0, ".metadata", halve),
        (1, ".metadata", lambda file: flip(file, 200)),
        (1, "manifest.json", halve),
        (1, "manifest.json", Path.unlink),
    ],
)
def test_an_interrupted_copy_is_reported_and_skipped(
    rank: int, name: str, damage: Callable[[Path], None], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    run_ranks(train, 2, "loopback", (tmp_path, {}))
    file = tmp_path / "step-2" / f"rank-{rank}-of-2" / name
    damage(file)
    assert_reported(tmp_path / "step-2", f"{file}' cannot be read")
    caplog.clear()
    with caplog.at_level(logging.WARNING):
        assert checkpoint.latest(tmp_path) == tmp_path / "step-1"
    (warning,) = caplog.messages
    assert str(file) in warning


def replace_part(folder: Path, source: Path) -> None:
    shutil.rmtree(folder / "rank-1-of-2")
    shutil.copytree(source / "rank-1-of-2", folder / "rank-1-of-2")


@pytest.mark.parametrize(("source", "what"), [("one/step-1", "step of the optimizer"), ("other/step-2", "run id")])
def test_parts_of_different_saves_are_not_combined(source: str, what: str, tmp_path: Path) -> None:
    for run in ("one", "other"):
        run_ranks(train, 2, "loopback", (tmp_path / run, {}))
    replace_part(tmp_path / "one/step-2", tmp_path / source)
    assert_reported(tmp_path / "one/step-2", f"{what} must be the same in all parts")
    assert checkpoint.latest(tmp_path / "one") == tmp_path / "one/step-1"


@pytest.mark.parametrize("options", [{"algorithm": "pd", "period": 3}, {"algorithm": "allreduce"}])
def test_two_runs_in_one_process_group_have_different_ids(
    options: dict[str, Any], ranks: RankPool, tmp_path: Path
) -> None:
    for run in ("one", "other"):
        ranks.run(train, 2, (tmp_path / run, options))
    first, *others = (Part(tmp_path / f"one/step-{step}", r, 2).origin.run_ids for step in (1, 2) for r in (0, 1))
    assert first and others == [first] * 3
    replace_part(tmp_path / "one/step-2", tmp_path / "other/step-2")
    assert all("run id must be" in error for error in ranks.run(load_error, 2, (tmp_path / "one/step-2", options)))


def test_no_flipped_byte_changes_a_tensor(tmp_path: Path) -> None:
    tensor = torch.arange(1.0, 2049.0)
    store(tmp_path, {"x": tensor})
    for file in tmp_path.iterdir():
        for position in range(0, file.stat().st_size, 17):
            flip(file, position)
            try:
                right = torch.equal(Storage(tmp_path).read("x"), tensor)  # padding and redundant headers do not matter
            except ConfigError as error:
                right = file.name in str(error)
            assert right, (file.name, position)
            flip(file, position)


def test_a_data_file_of_another_save_is_reported(tmp_path: Path) -> None:
    store(tmp_path / "one", {"x": torch.zeros(4096)})
    store(tmp_path / "other", {"x": torch.ones(4096)})
    shutil.copy(tmp_path / "other" / DATA, tmp_path / "one" / DATA)
    with pytest.raises(ConfigError, match="the checksum of 'x' does not match"):
        Storage(tmp_path / "one").read("x")


@pytest.mark.parametrize("earlier_release", [False, True])
def test_checksums_without_torchs_option_and_without_a_manifest(earlier_release: bool, tmp_path: Path) -> None:
    tensor = torch.arange(1.0, 4097.0)
    if earlier_release:
        dcp.save({"x": tensor}, checkpoint_id=tmp_path, no_dist=True)
    else:
        with torch.utils.serialization.config.patch({"save.compute_crc32": False}):
            store(tmp_path, {"x": tensor})
            assert not torch.serialization.get_crc32_options()
    assert torch.equal(Storage(tmp_path).read("x"), tensor)
    flip(tmp_path / DATA, (tmp_path / DATA).read_bytes().index(tensor.numpy().tobytes()))
    with pytest.raises(ConfigError, match="the checksum of 'x' does not match"):
        Storage(tmp_path).read("x")


class MakesFolder:
    """Unpickling this creates a folder."""

    def __init__(self, path: Path) -> None:
        self.path = str(path)

    def __reduce__(self) -> tuple[Any, ...]:
        return os.mkdir, (self.path,)


def test_metadata_cannot_run_code(tmp_path: Path) -> None:
    run_ranks(train, 2, "loopback", (tmp_path, {}))
    part = tmp_path / "step-2/rank-1-of-2"
    (part / "manifest.json").unlink()  # or its checksum would reject the file before it is unpickled
    (part / ".metadata").write_bytes(pickle.dumps(MakesFolder(tmp_path / "marker")))
    assert_reported(tmp_path / "step-2", "mkdir, which is not allowed")
    assert checkpoint.latest(tmp_path) == tmp_path / "step-1"
    assert not (tmp_path / "marker").exists()


def test_the_reader_for_frameworks_cannot_run_code(tmp_path: Path) -> None:
    def load(name: str) -> dict[str, Any]:
        state = {"x": torch.zeros(2), "group": {"betas": None}}
        dcp.load(state, storage_reader=RestrictedReader(tmp_path / name), no_dist=True)
        return state

    marker = MakesFolder(tmp_path / "marker")
    for name, betas in (("good", (0.9, 0.99)), ("entry", marker), ("metadata", None)):
        dcp.save({"x": torch.ones(2), "group": {"betas": betas}}, checkpoint_id=tmp_path / name, no_dist=True)
    (tmp_path / "metadata/.metadata").write_bytes(pickle.dumps(marker))
    state = load("good")
    assert state["x"].tolist() == [1, 1] and state["group"] == {"betas": (0.9, 0.99)}
    for name in ("entry", "metadata"):
        with pytest.raises((CheckpointException, pickle.UnpicklingError), match="mkdir"):
            load(name)
    assert not (tmp_path / "marker").exists()


@pytest.mark.parametrize("out", ["file", "file/model"])
def test_export_reports_a_folder_that_cannot_be_written(out: str, tmp_path: Path) -> None:
    checkpoint.save(tmp_path / "run", model=nn.Linear(2, 2))
    (tmp_path / "file").touch()  # permissions would not stop root
    answer = command("export", tmp_path / "run", tmp_path / out)
    assert answer.exit_code == 2 and "cannot export" in answer.output


def metadata_with_enum_pickled_as(owner: type, name: str, monkeypatch: pytest.MonkeyPatch) -> bytes:
    """Pickle a tensor's memory format as a call of `getattr`, as Python 3.11.2 does."""
    monkeypatch.setattr(dcp_metadata._MEM_FORMAT_ENCODING, "__reduce_ex__", lambda *_: (getattr, (owner, name)))
    tensor = dcp_metadata.TensorStorageMetadata(dcp_metadata.TensorProperties(), torch.Size([1]), [])
    return pickle.dumps(dcp_metadata.Metadata({"weight": tensor}))


def test_metadata_may_name_the_member_of_an_enum(monkeypatch: pytest.MonkeyPatch) -> None:
    data = metadata_with_enum_pickled_as(dcp_metadata._MEM_FORMAT_ENCODING, "TORCH_CHANNELS_LAST", monkeypatch)
    assert parse_metadata(data).state_dict_metadata["weight"].properties.memory_format == torch.channels_last


@pytest.mark.parametrize("owner", [dcp_metadata._MEM_FORMAT_ENCODING, dcp_metadata.Metadata])
def test_metadata_may_read_no_other_attribute(owner: type, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(pickle.UnpicklingError, match="reads the attribute '__init__'"):
        parse_metadata(metadata_with_enum_pickled_as(owner, "__init__", monkeypatch))
