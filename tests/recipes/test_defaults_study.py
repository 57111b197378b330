"""The stored results of benchmarks/recipe_defaults.py are complete, and were measured with the recipes' steps."""

from __future__ import annotations

from importlib import import_module
from unittest import mock

import pytest

from benchmarks.recipe_defaults import TASKS, main, measured, table
from decent_opt.testing import RankPool

pytestmark = pytest.mark.long  # these check a benchmark script, not the package


def test_the_table_has_every_recipe_with_its_defaults() -> None:
    head, _, *rows = table()
    assert head.strip("| ").split(" | ") == ["test loss", *TASKS]
    assert [row.count("**") for row in rows if row.startswith(("| all-reduce", "| PD |", "| CPD |"))] == 3 * [12]


@pytest.mark.parametrize("task", TASKS)
def test_results_use_documented_steps(task: str) -> None:
    recipe = import_module(f"decent_opt.recipes.{task}")
    steps = TASKS[task].steps or getattr(recipe.Settings, "steps", None) or recipe.Arguments.max_steps
    assert {row["steps"] for row in measured(task)} == {steps}


@pytest.mark.parametrize(
    ("flags", "printed"),
    [
        ("text_classification --show --seeds 3", "loss 0.172, accuracy 95.80 %, 3 of 3 seeds: ddp"),
        ("text_classification --show", "loss 0.156, accuracy 95.98 %, 1 of 1 seeds: ddp"),
        ("causal_lm --show --seeds 4", "loss 5.177, 3 of 4 seeds: ddp"),
    ],
)
def test_a_command_prints_the_means_of_stored_runs(flags: str, printed: str, capsys: pytest.CaptureFixture) -> None:
    with mock.patch("sys.argv", ["", *flags.split()]), mock.patch.object(RankPool, "run", side_effect=AssertionError):
        main()
    assert printed in capsys.readouterr().out
