"""The elastic recipe starts a run on its own."""

from __future__ import annotations

from pathlib import Path

import pytest

from decent_opt.recipes.support.catalogue import copy
from tests.helpers.ports import reserve_port
from tests.recipes.launching import run
from tests.recipes.toys import write_images


@pytest.mark.long
def test_copied_recipe_starts_an_elastic_run(tmp_path: Path) -> None:
    copy("machines", tmp_path)
    options = [f"--meet=127.0.0.1:{reserve_port()}", "--steps=100", f"--data={write_images(tmp_path / 'images')}"]
    printed = run(["python", "machines.py", *options], tmp_path)
    assert "step 100, 1 workers" in printed
    assert float(printed.rpartition("accuracy")[2]) > 0.9  # The classes are easy to tell apart.
