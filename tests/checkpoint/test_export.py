"""`decent-opt checkpoint show` and `export`, on checkpoints of runs that are over."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
import torch
from safetensors import safe_open
from torch import Tensor
from typer.testing import CliRunner

from decent_opt.checkpoint.summary import summary
from decent_opt.cli import app
from decent_opt.testing import run_ranks
from tests.checkpoint.training import made, saved

pytestmark = pytest.mark.timeout(60)


def exported(folder: Path, out: Path) -> dict[str, Tensor]:
    answer = CliRunner().invoke(app, ["checkpoint", "export", str(folder), str(out)])
    assert answer.exit_code == 0, answer.output
    with safe_open(answer.output.strip(), framework="pt") as file:
        return {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118


@pytest.mark.parametrize("exact", [True, False])
def test_export_writes_average(exact: bool, tmp_path: Path) -> None:
    folder = tmp_path / "run"
    workers = run_ranks(saved, 3, "loopback", ([str(folder)] * 3, exact))
    found = exported(folder, tmp_path / "out")
    model, _ = made()
    mean = torch.stack([worker[0] for worker in workers]).mean(0)
    average = torch.cat([found[name].flatten() for name in model.state_dict()])
    torch.testing.assert_close(average, mean, rtol=0, atol=1e-6)
    again = CliRunner().invoke(app, ["checkpoint", "export", str(folder), str(tmp_path / "out")])
    assert again.exit_code == 2 and "out must be a folder without a model" in again.output


def test_show_output(tmp_path: Path) -> None:
    folder = tmp_path / "run"
    run_ranks(saved, 3, "loopback", ([str(folder)] * 3, False))
    found = summary(folder)
    assert (found.step, found.workers, found.ranks, found.exact, found.missing) == (5, 3, 3, False, {})
    assert found.options == {"algorithm": "cpd-paper", "period": 2}
    assert found.nbytes == sum(file.stat().st_size for file in folder.rglob("*") if file.is_file())
    answer = CliRunner().invoke(app, ["checkpoint", "show", str(folder)])
    assert answer.exit_code == 0 and "the workers' average" in answer.output
    shutil.rmtree(folder / "rank-1-of-3")
    answer = CliRunner().invoke(app, ["checkpoint", "show", str(folder)])
    assert answer.exit_code == 1 and "the files of rank 1, written by" in answer.output
    answer = CliRunner().invoke(app, ["checkpoint", "show", str(tmp_path / "nowhere")])
    assert answer.exit_code == 2 and "Found no checkpoint in" in answer.output


def test_framework_files_are_accepted(tmp_path: Path) -> None:
    folder = tmp_path / "checkpoint-3"
    folder.mkdir()
    for name in ("model.safetensors", "config.json", "tokenizer.json", "optimizer.pt", "trainer_state.json"):
        (folder / name).write_text(json.dumps({"global_step": 3}))
    answer = CliRunner().invoke(app, ["checkpoint", "export", str(folder), str(tmp_path / "out")])
    assert answer.exit_code == 0, answer.output
    assert {file.name for file in (tmp_path / "out").iterdir()} == {
        "model.safetensors",
        "config.json",
        "tokenizer.json",
    }


def test_lora_checkpoint_is_exported_as_its_adapter(tmp_path: Path) -> None:
    folder, out = tmp_path / "checkpoint-3", tmp_path / "out"
    folder.mkdir()
    for name in ("adapter_model.safetensors", "adapter_config.json", "optimizer.pt"):
        (folder / name).write_text("{}")
    answer = CliRunner().invoke(app, ["checkpoint", "export", str(folder), str(out)])
    assert answer.exit_code == 0, answer.output
    assert answer.output.strip() == str(out / "adapter_model.safetensors")
    assert {file.name for file in out.iterdir()} == {"adapter_model.safetensors", "adapter_config.json"}
    again = CliRunner().invoke(app, ["checkpoint", "export", str(folder), str(out)])
    assert again.exit_code == 2 and "out must be a folder without a model" in again.output
