"""`decent-opt recipes` and `decent-opt recipes copy`."""

from __future__ import annotations

from importlib.metadata import PackageNotFoundError
from pathlib import Path

import pytest
from typer.testing import CliRunner

from decent_opt.cli import app
from decent_opt.recipes.support import catalogue
from decent_opt.recipes.support.catalogue import RECIPES, files_of

runner = CliRunner(env={"COLUMNS": "80", "NO_COLOR": "1", "TERM": "dumb"})


def test_list_shows_commands_and_requirements() -> None:
    result = runner.invoke(app, ["recipes"])
    assert result.exit_code == 0, result.output
    blocks = {block.partition(":")[0]: block for block in result.output.split("\n\n")}
    assert list(blocks)[:4] == ["Ready jobs", "sft", "dpo", "Examples of the API, with small models"]
    for name, recipe in RECIPES.items():
        lines = [line.strip() for line in blocks[name].splitlines()]
        assert lines[0] == f"{name}: {recipe.about}"
        assert set(recipe.launches) <= set(lines), "a command that cannot be copied whole"
        assert all(set(job.commands[:-1]) <= set(lines) and job.cluster in blocks[name] for job in recipe.jobs)
        assert all(need in lines[-1] for need in recipe.needs)
    assert "decent-opt recipes copy NAME" in result.output


@pytest.mark.parametrize("name", RECIPES)
def test_copy_prints_files_and_launch_command(name: str, tmp_path: Path) -> None:
    result = runner.invoke(app, ["recipes", "copy", name, "--to", str(tmp_path / "new")])
    assert result.exit_code == 0, result.output
    lines = result.output.splitlines()
    assert all(entry.name in lines[0] for entry in (tmp_path / "new").iterdir())
    assert len(lines) <= 15
    assert all((tmp_path / "new" / file).is_file() for file in files_of(name))
    assert f"cd {tmp_path / 'new'}" in result.output
    for text in (*RECIPES[name].launches, *RECIPES[name].needs):
        assert text in result.output


def test_the_last_line_names_what_is_not_installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def installed(name: str) -> object:
        if name in ("peft", "orange3-text"):
            raise PackageNotFoundError(name)
        return object()

    monkeypatch.setattr(catalogue, "distribution", installed)
    result = runner.invoke(app, ["recipes", "copy", "lora", "--to", str(tmp_path)])
    assert result.output.splitlines()[-1] == "Not installed here: decent-opt[recipes], orange3-text (texts, --no-deps)"


def test_copies_into_current_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    result = runner.invoke(app, ["recipes", "copy", "plain_loop"])
    assert result.exit_code == 0, result.output
    assert (tmp_path / "plain_loop.py").is_file()
    assert (tmp_path / "launch" / "nodes.sh").is_file()
    assert "cd " not in result.output


def test_invalid_input_is_reported(tmp_path: Path) -> None:
    result = runner.invoke(app, ["recipes", "copy", "lroa", "--to", str(tmp_path)])
    assert result.exit_code == 2
    assert result.stderr.startswith("decent-opt: The recipe must be one of sft, dpo, ")
    (tmp_path / "lora.py").write_text("mine\n", "utf-8")
    result = runner.invoke(app, ["recipes", "copy", "lora", "--to", str(tmp_path)])
    assert result.exit_code == 2
    assert "lora.py already exists. Move it away, or copy into another folder" in result.stderr
    assert (tmp_path / "lora.py").read_text("utf-8") == "mine\n"
    assert not (tmp_path / "configs").exists()
    result = runner.invoke(app, ["recipes", "copy", "seq2seq", "--to", str(tmp_path / "lora.py")])
    assert result.exit_code == 2
    assert result.stderr.startswith("decent-opt: The destination must be a new or existing folder, got the file ")
