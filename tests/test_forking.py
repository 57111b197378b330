"""Forked ranks behave like new processes, and their failures reach the test."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.recipes.launching import run_forked

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")


def run(folder: Path, code: str) -> str:
    (folder / "script.py").write_text(f"import atexit, os, time, torch\n{code}", "utf-8")
    return run_forked(["script.py"], folder, workers=2)


def test_ranks_have_their_own_seeds_and_run_exit_handlers(tmp_path: Path) -> None:
    assert len(set(run(tmp_path, "atexit.register(os.write, 1, b'%d ' % torch.initial_seed())").split())) == 2


def test_a_failed_rank_ends_the_launch_with_its_traceback(tmp_path: Path) -> None:
    with pytest.raises(pytest.fail.Exception, match=r"(?s)\[1, None\].*ZeroDivisionError"):
        run(tmp_path, "time.sleep(60 / int(os.environ['RANK']))")


def test_a_process_that_outlives_its_rank_fails_the_launch(tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match="left behind"):
        run(tmp_path, "os.fork() or time.sleep(60)")
