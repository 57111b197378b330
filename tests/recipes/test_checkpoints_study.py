"""The command in docs/local-checkpoints.md prints the page's sizes, from the committed results."""

from __future__ import annotations

import re
from pathlib import Path
from unittest import mock

import pytest

from benchmarks import checkpoints
from decent_opt.testing import RankPool

pytestmark = pytest.mark.long  # these check a benchmark script, not the package


def test_the_command_prints_the_sizes_of_the_page(capsys: pytest.CaptureFixture) -> None:
    with (
        mock.patch("sys.argv", ["", "--workers", "2"]),
        mock.patch.dict("os.environ"),
        mock.patch.object(RankPool, "run", side_effect=AssertionError),
    ):
        checkpoints.main()
    sizes = re.findall(r"'megabytes': ([\d.]+)", capsys.readouterr().out)
    page = (Path(__file__).parents[2] / "docs" / "local-checkpoints.md").read_text("utf-8")
    assert len(sizes) == len(checkpoints.WAYS)
    assert all(f"{float(size) / 1000:.2f} GB" in page for size in sizes)
