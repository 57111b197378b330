"""The manual's single-host commands run as written, on two CPU processes."""

from __future__ import annotations

import re
import shlex
import sys
from pathlib import Path

import pytest
import torch
from typer.testing import CliRunner

from decent_opt.cli import app
from decent_opt.testing import RankPool
from tests.docs import blocks
from tests.docs.blocks import COMMANDS, PROGRAMS
from tests.helpers.combinations import quick
from tests.recipes.launching import free_port, run

(SCRIPT,) = [block.text for block in PROGRAMS if block.page == "quickstart.md" and "decentralize(" in block.text]
# The same script as a user would have written it for plain DDP.
PLAIN_SCRIPT = re.sub(r"decentralize\(model, (.*)\)\n", r"\1\n", SCRIPT).replace("optimizer.consensus_()", "")


def commands(page: str, part: str) -> list[str]:
    found = [line for place, line in COMMANDS if place.startswith(page) and part in line]
    assert found, (page, part)
    return found


def launch(line: str, folder: Path) -> str:
    line = re.sub(r"--nproc-per-node \d+", f"--nproc-per-node 2 --master-port {free_port()}", line)
    # `decent-opt` on the path might belong to another checkout.
    line = re.sub("^decent-opt", f"{shlex.quote(sys.executable)} -m decent_opt.cli", line)
    return run(["sh", "-c", f"GLOO_SOCKET_IFNAME=lo {line} 2>&1"], folder)


TRAINING = [*commands("quickstart.md", "torchrun --nproc"), *commands("troubleshooting.md", "torchrun")]


@pytest.mark.parametrize("line", quick(commands("troubleshooting.md", "decent_opt.run train.py"), TRAINING))
def test_the_quickstart_script_trains(line: str, tmp_path: Path) -> None:
    has_launcher = re.search(r"decent.opt.run", line)
    (tmp_path / "train.py").write_text(PLAIN_SCRIPT if has_launcher else SCRIPT, "utf-8")
    printed = launch(line, tmp_path)
    method = "quantized all-reduce" if has_launcher and "onebit" not in line else "1-bit sync"
    assert method in printed
    weight = torch.load(tmp_path / "model.pt", weights_only=True)["weight"]
    assert weight.mean() == pytest.approx(1, abs=0.01)  # It learns to add ten numbers.


def test_the_probe_recommends_a_method(tmp_path: Path) -> None:
    (line,) = commands("choose.md", "decent_opt.probe")
    assert re.search("^Use ", launch(line, tmp_path), re.MULTILINE)


def test_the_saved_checkpoint_is_shown_and_exported(
    ranks: RankPool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    saves = next(block.text for block in PROGRAMS if block.page == "checkpoint.md" and "checkpoint.save(" in block.text)
    ranks.run(blocks.run, 2, (saves.partition("# later")[0], str(tmp_path)))
    monkeypatch.chdir(tmp_path)
    for line in commands("checkpoint.md", "decent-opt checkpoint"):
        result = CliRunner().invoke(app, shlex.split(line)[1:])
        assert result.exit_code == 0, result.output
    assert (tmp_path / "model" / "model.safetensors").exists()
