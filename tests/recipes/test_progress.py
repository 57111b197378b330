"""Progress bars appear only in a terminal."""

from __future__ import annotations

import os
import sys
from types import ModuleType
from unittest import mock

import pytest

from decent_opt.recipes.support import progress
from decent_opt.recipes.support.catalogue import HERE


@pytest.mark.parametrize("is_terminal", [False, True])
def test_a_bar_appears_only_in_a_terminal(
    is_terminal: bool, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    assert list(progress.progress_bar(range(3))) == [0, 1, 2]
    assert bool(capsys.readouterr().err) == is_terminal


def test_no_recipe_creates_its_own_bar() -> None:
    assert [file.name for file in HERE.rglob("*.py") if "tqdm(" in file.read_text("utf-8")] == ["progress.py"]


def test_a_project_may_have_its_own_datasets_module(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "datasets", ModuleType("datasets"))
    with mock.patch.dict(os.environ):
        progress.hide_library_bars_in_pipes()
