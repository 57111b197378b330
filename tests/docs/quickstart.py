"""Run the quickstart's example, and compare its output with the page."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.docs.blocks import BLOCKS
from tests.helpers.ports import reserve_port

_BLOCKS = [block for block in BLOCKS if block.page == "quickstart.md"]
(SCRIPT,) = [block.text for block in _BLOCKS if block.text.startswith("# train.py")]
(OPTIONS,) = [block.text for block in _BLOCKS if block.language == "yaml"]
(OUTPUT,) = [block.text for block in _BLOCKS if block.language == "text"]
(LINES,) = [block.text.splitlines() for block in _BLOCKS if block.text.startswith("torchrun")]
PLAIN, LAUNCHED, COMPARED = LINES


def check_command(line: str, folder: Path, run: Callable[[list[str]], str]) -> None:
    """Run one of the commands as written, except for its port. `run` starts a program in the folder."""
    assert "decent" not in SCRIPT
    (folder / "train.py").write_text(SCRIPT, "utf-8")
    (folder / "laptop.yaml").write_text(OPTIONS, "utf-8")
    printed = run(["sh", "-c", f"GLOO_SOCKET_IFNAME=lo {line.replace('29500', str(reserve_port()))} 2>&1"])
    # CPUs round bf16 products differently. The last steps lower the loss by about 0.004 each.
    loss = r"step 40: loss (\S+)"
    assert _numbers(loss, printed) == pytest.approx(_numbers(loss, OUTPUT), abs=0.003)
    if line == LAUNCHED:
        assert "chosen because" not in printed
        assert "shards on 2 hosts, emulated on one machine" in printed
        sizes = r"40 steps in total: sent (\S+) MB where plain FSDP2 sends (\S+) MB"
        assert _numbers(sizes, printed) == pytest.approx(_numbers(sizes, OUTPUT), rel=0.03)
        assert not re.search("advice|not compressed", printed)  # Loopback says nothing about a network.
    if line == COMPARED:
        assert "steps in total, without the plain ones" in printed
        for engine in ("decent-opt", "plain FSDP2"):
            assert _numbers(rf"--compare: with {engine}, (\S+) s per step", printed)[0] > 0


def _numbers(pattern: str, text: str) -> list[float]:
    found = re.search(pattern, text)
    assert found is not None, text
    return [float(number) for number in found.groups()]
