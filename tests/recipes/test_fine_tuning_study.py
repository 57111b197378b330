"""The tables of fine-tuning in the docs follow from the committed results, and these are of the recipes' defaults."""

from __future__ import annotations

import json
import statistics
from pathlib import Path
from types import ModuleType

import pytest

from decent_opt.recipes import image_classification, text_classification

pytestmark = pytest.mark.long  # these check a benchmark script, not the package

ROOT = Path(__file__).resolve().parents[2]
METHODS = {"DDP": "ddp", "PD, ring, p=8": "pd", "CPD sign, ring, p=8": "cpd"}


@pytest.mark.parametrize(("task", "recipe"), [("text", text_classification), ("images", image_classification)])
def test_the_tables_follow_from_runs_of_the_defaults(task: str, recipe: ModuleType) -> None:
    runs = json.loads((ROOT / "benchmarks" / "results" / f"fine_tuning_{task}.json").read_text("utf-8"))
    page = (ROOT / "docs" / "papers.md").read_text("utf-8")
    lines = [line for line in page.splitlines() if line.startswith(f"| {task} |")]
    accuracies = {name: [run["accuracy"] for run in runs if run["method"] == name] for name in METHODS}
    for line, (name, method) in zip(lines, METHODS.items(), strict=True):
        mine = [run for run in runs if run["method"] == name]
        assert [run["seed"] for run in mine] == [0, 1, 2]

        settings = recipe.Settings(method=method)
        warmup = 0 if method == "ddp" else recipe.warmup_steps(settings)
        measured = {(run["name"], run["steps"], run["warmup_steps"]) for run in mine}
        assert measured == {(recipe.name_of(settings), settings.steps, warmup)}

        assert f"| {100 * statistics.mean(accuracies[name]):.2f}% |" in line
        assert f"| {statistics.mean(run['loss'] for run in mine):.3f} |" in line
        megabytes = mine[0]["bytes_after_warmup"] / 1e6
        assert f"| {megabytes:.{int(0 < megabytes < 10)}f} " in line
        if name != "DDP":
            gaps = [100 * (a - b) for a, b in zip(accuracies[name], accuracies["DDP"], strict=True)]
            assert f"| {statistics.mean(gaps):+.2f} ± {statistics.stdev(gaps) / len(gaps) ** 0.5:.2f} |" in line
