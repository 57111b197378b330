"""The plain loop: it learns, with gossip and without, and its checkpoint answers as it measured."""

from __future__ import annotations

import runpy
import sys
from pathlib import Path

import pytest
from transformers import AutoModelForImageClassification

from decent_opt.recipes import plain_loop
from decent_opt.recipes.plain_loop import Settings
from decent_opt.recipes.support.labelled import load_images
from decent_opt.testing import RankPool
from tests.recipes.launching import launch
from tests.recipes.toys import frequencies, majority, saved, score_of, write_images


def run(rank: int, settings: Settings) -> None:
    plain_loop.main(settings)


def check(images: str, folder: Path) -> dict[str, object]:
    """The numbers of a run, which learned, and whose model plain transformers load."""
    numbers = saved(folder)
    train, test = load_images(images)
    assert numbers["curve"][0][2] == 0
    assert numbers["loss"] < 0.7 * min(numbers["curve"][0][1], frequencies(train.labels.tolist(), test.labels.tolist()))
    assert numbers["accuracy"] > 0.1 + majority(test)
    model = AutoModelForImageClassification.from_pretrained(folder)
    assert score_of(model, images, 32) == pytest.approx((numbers["loss"], numbers["accuracy"]), abs=1e-4)
    return numbers


@pytest.mark.parametrize(
    ("flags", "rounds", "ratio"),
    [
        ({}, 0, 6.2),
        pytest.param({"algorithm": "onebit"}, 100, 31, marks=pytest.mark.long),
        ({"method": "ddp"}, 0, 1),
        pytest.param({"method": "ddp", "algorithm": "allreduce"}, 0, 1, marks=pytest.mark.long),
    ],
)
def test_learns_and_saves_average(flags: dict, rounds: int, ratio: int, ranks: RankPool, tmp_path: Path) -> None:
    images = write_images(tmp_path / "images")
    ranks.run(run, 2, (Settings(steps=100, data=images, output=str(tmp_path / "out"), **flags),))
    numbers = check(images, tmp_path / "out")
    assert (numbers["rounds"], numbers["all_reduce_ratio"]) == (rounds, pytest.approx(ratio, rel=0.05))


@pytest.mark.long
def test_a_method_by_name(ranks: RankPool, tmp_path: Path) -> None:
    images = write_images(tmp_path / "images")
    ranks.run(run, 2, (Settings(steps=8, data=images, output=str(tmp_path / "out"), algorithm="pd"),))
    numbers = saved(tmp_path / "out")
    assert numbers["name"].startswith("PD, ")
    assert numbers["rounds"] == 1


@pytest.mark.long  # deepspeed_lm and image_classification are started by their launchers in every run
def test_copied_recipe_runs_under_torchrun(tmp_path: Path) -> None:
    images = write_images(tmp_path / "images")
    printed = launch(tmp_path, "plain_loop", "torchrun", ["--steps=100", f"--data={images}"], workers=2)
    numbers = check(images, tmp_path / "runs" / "plain")
    assert numbers["workers"] == 2
    assert "Saved the model, report.png and report.json in runs/plain" in printed


def test_missing_data_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["plain_loop.py", "--data=nowhere"])
    with pytest.raises(SystemExit, match=r"^plain_loop: nowhere is not a file"):
        runpy.run_path(plain_loop.__file__, run_name="__main__")


def test_recipe_stays_short() -> None:
    assert len(Path(plain_loop.__file__).read_text("utf-8").splitlines()) < 80
