"""The manual's single-host commands run as written, on two CPU processes."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest
from typer.testing import CliRunner

from decent_opt.cli import app
from decent_opt.testing import RankPool
from tests.docs import blocks, quickstart
from tests.docs.blocks import COMMANDS, PROGRAMS
from tests.helpers.combinations import quick
from tests.helpers.ports import reserve_port
from tests.recipes.launching import run


def commands(page: str, part: str) -> list[str]:
    found = [line for place, line in COMMANDS if place.startswith(page) and part in line]
    assert found, (page, part)
    return found


def launch(line: str, folder: Path) -> str:
    line = re.sub(r"--nproc-per-node \d+", f"--nproc-per-node 2 --master-port {reserve_port()}", line)
    return run(["sh", "-c", f"GLOO_SOCKET_IFNAME=lo {line} 2>&1"], folder)


@pytest.mark.parametrize("line", quick([quickstart.LAUNCHED], quickstart.LINES))
def test_the_quickstart_prints_what_it_shows(line: str, tmp_path: Path) -> None:
    quickstart.check_command(line, tmp_path, lambda command: run(command, tmp_path))


@pytest.mark.long
@pytest.mark.parametrize("line", commands("troubleshooting.md", "torchrun"))
def test_troubleshooting_commands_train(line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DECENT_OPT_CONFIG", '{"host_size": 1}')
    (tmp_path / "train.py").write_text(quickstart.SCRIPT, "utf-8")
    printed = launch(line, tmp_path)
    assert "step 10: loss" in printed
    assert ("4-bit all-reduce" in printed) == ("--config off" not in line)


def test_the_probe_recommends_a_method(tmp_path: Path) -> None:
    (line,) = commands("plan.md", "decent_opt.probe")
    assert re.search("^Use ", launch(line, tmp_path), re.MULTILINE)


def test_the_saved_checkpoint_is_shown_and_exported(
    ranks: RankPool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (example,) = (block.text for block in PROGRAMS if block.text.startswith("# checkpoint_example.py"))
    (save,) = re.findall(r"^checkpoint\.save.*", example, re.MULTILINE)
    ranks.run(blocks.run, 2, (save, str(tmp_path)))
    monkeypatch.chdir(tmp_path)
    for line in commands("local-steps.md", "decent-opt checkpoint"):
        result = CliRunner().invoke(app, shlex.split(line)[1:])
        assert result.exit_code == 0, result.output
    assert (tmp_path / "model" / "model.safetensors").exists()
