"""A vision transformer with Accelerate: DDP, both kinds of gossip, saving and continued training."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForImageClassification, pipeline

from decent_opt.errors import ConfigError
from decent_opt.recipes.image_classification import Settings, new_model
from decent_opt.recipes.support.labelled import Labelled, load_images
from decent_opt.testing import RankPool, seeded
from tests.helpers.combinations import quick
from tests.recipes.launching import launch
from tests.recipes.toys import as_flags, frequencies, majority, saved, score_of, start, write_images

SIZES = {"layers": 1, "width": 16, "heads": 2, "patch": 4}


@pytest.fixture(scope="module")
def images(tmp_path_factory: pytest.TempPathFactory) -> str:
    return write_images(tmp_path_factory.mktemp("images"))


def flags(images: str, **changes: Any) -> list[str]:
    run = {"data": images, "steps": 40, "period": 4, "lr": 0.01, "batch": 8, "eval_every": 20, "device": "cpu"}
    return as_flags({**SIZES, "method": "pd", **run, **changes})


def learnt(images: str, folder: Path, precision: float = 1e-4) -> dict[str, Any]:
    """The numbers of a run, which learned, and whose model answers as it measured."""
    numbers = saved(folder)
    train, test = load_images(images)
    with seeded(0):
        untrained, _ = score_of(new_model(Settings(**SIZES), train), images)
    assert numbers["curve"][0] == [0, pytest.approx(untrained, abs=precision), 0]
    assert numbers["loss"] < 0.7 * min(untrained, frequencies(train.labels.tolist(), test.labels.tolist()))
    assert numbers["accuracy"] > 0.1 + majority(test)

    model = AutoModelForImageClassification.from_pretrained(folder)
    assert model.config.id2label == {0: "bottom", 1: "left", 2: "top"}
    assert score_of(model, images) == pytest.approx((numbers["loss"], numbers["accuracy"]), abs=1e-4)
    return numbers


@pytest.mark.parametrize(
    ("method", "workers", "name"),
    # The loop is that of text_classification.
    quick(
        [("cpd-paper", 2, "CPD sign, ring, p=4")],
        [("pd", 4, "PD, ring, p=4"), ("cpd-paper", 2, "CPD sign, ring, p=4"), ("ddp", 2, "DDP all-reduce")],
    ),
)
def test_learns_and_saves_average(
    method: str, workers: int, name: str, ranks: RankPool, images: str, tmp_path: Path
) -> None:
    printed = ranks.run(start, workers, ("image_classification", flags(images, method=method, output=tmp_path)))
    numbers = learnt(images, tmp_path)
    assert name in printed[0]
    assert not any(printed[1:])
    assert numbers["rounds"] == (0 if method == "ddp" else 7)  # every 4th of the 28 steps after the warm-up of 12


@pytest.mark.parametrize(
    ("launcher", "workers"), [("accelerate launch", 2), pytest.param("torchrun", 4, marks=pytest.mark.long)]
)
def test_copied_recipe_runs_under_its_launchers(launcher: str, workers: int, images: str, tmp_path: Path) -> None:
    printed = launch(tmp_path, "image_classification", launcher, flags(images), workers, fork=launcher == "torchrun")
    assert "PD, ring, p=4" in printed
    # The config of `accelerate launch` has bf16, but what is saved was measured in full precision.
    assert learnt(images, tmp_path / "runs" / "images", 1e-4 if launcher == "torchrun" else 1e-2)["workers"] == workers


@pytest.mark.long
@pytest.mark.parametrize(("more", "name"), [([], "4-bit all-reduce"), (["--algorithm=onebit"], "CPD sign, auto, p=1")])
def test_methods_by_name(more: list[str], name: str, ranks: RankPool, images: str, tmp_path: Path) -> None:
    given = [flag for flag in flags(images, output=tmp_path) if not flag.startswith(("--method", "--period"))]
    ranks.run(start, 2, ("image_classification", [*given, *more]))
    numbers = learnt(images, tmp_path)
    assert (numbers["name"], numbers["warmup_steps"]) == (name, 0)
    assert numbers["all_reduce_ratio"] > 2


def test_a_patch_is_a_quarter_of_the_side_unless_it_is_given(images: str) -> None:
    train, _ = load_images(images)
    sizes = {name: new_model(Settings(patch=patch), train).config.patch_size for name, patch in (("4", 4), ("none", 0))}
    assert sizes == {"4": 4, "none": 2}  # of images of 8 x 8


def test_continues_from_saved_model(ranks: RankPool, images: str, tmp_path: Path) -> None:
    train, _ = load_images(images)
    new_model(Settings(**SIZES), train).save_pretrained(tmp_path / "first")
    first, _ = score_of(AutoModelForImageClassification.from_pretrained(tmp_path / "first"), images)
    again = flags(images, model=tmp_path / "first", steps=2, output=tmp_path / "second", seed=7)
    answers = ranks.run(start, 2, ("image_classification", again))
    assert "PD, ring" in answers[0]
    assert saved(tmp_path / "second")["curve"][0][1] == pytest.approx(first, abs=1e-4)


def test_incompatible_images_raise(images: str, tmp_path: Path) -> None:
    new_model(Settings(**SIZES), load_images(images)[0]).save_pretrained(tmp_path)
    digits = torch.zeros(2, 1, 8, 8)
    with pytest.raises(ConfigError, match=r" does not accept images of shape \(1, 8, 8\) \(.*channel"):
        new_model(Settings(model=str(tmp_path)), Labelled(digits, torch.arange(2), ("0", "1")))


def test_images_take_the_size_of_the_model_and_a_pipeline_answers_as_the_recipe_measured(
    ranks: RankPool, images: str, tmp_path: Path
) -> None:
    new_model(Settings(**SIZES), load_images(images, side=12)[0]).save_pretrained(tmp_path / "first")
    again = flags(images, model=tmp_path / "first", steps=2, output=tmp_path / "second")
    ranks.run(start, 1, ("image_classification", again))
    files = sorted(Path(images, "test").glob("*/*.png"))
    answers = pipeline("image-classification", str(tmp_path / "second"))([str(file) for file in files], top_k=3)
    losses = [-math.log(next(a["score"] for a in answer if a["label"] == file.parent.name))
              for answer, file in zip(answers, files, strict=True)]  # fmt: skip
    assert sum(losses) / len(losses) == pytest.approx(saved(tmp_path / "second")["loss"], abs=1e-3)  # 8-bit pixels


@pytest.mark.parametrize(
    ("changes", "sentence"),
    [
        ({"patch": 3}, "--patch must divide the image size, and images must be square, got 3 for 8 x 8"),
        ({"model": "no/such"}, "Could not load 'no/such' from a folder or the Hub"),
        ({"data": "nowhere"}, "nowhere is not a file"),
        ({"shards": 1}, "--shards must be 0 or at least the number of workers (2), got 1"),
        ({"topology": "rnig"}, "topology must be a known name, got 'rnig'"),
    ],
)
def test_invalid_input_is_reported(changes: dict[str, Any], sentence: str, ranks: RankPool, images: str) -> None:
    for answer in ranks.run(start, 2, ("image_classification", flags(images, **changes))):
        assert answer.startswith(f"image_classification: {sentence}")
        assert "\n" not in answer


@pytest.mark.long
def test_two_runs_with_one_seed_are_equal_and_another_seed_differs(
    ranks: RankPool, images: str, tmp_path: Path
) -> None:
    losses = []
    for number, seed in enumerate((0, 0, 1)):
        output = tmp_path / str(number)
        ranks.run(start, 2, ("image_classification", flags(images, steps=5, seed=seed, output=output)))
        losses.append(saved(output)["loss"])
    assert losses[0] == losses[1] != losses[2]
    assert torch.isfinite(torch.tensor(losses)).all()
