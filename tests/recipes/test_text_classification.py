"""Fine-tuning an encoder on labelled texts: DDP and both kinds of gossip, and what is saved."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from decent_opt.recipes.text_classification import main
from decent_opt.testing import RankPool
from tests.helpers.combinations import quick
from tests.recipes.launching import launch
from tests.recipes.toys import as_flags, frequencies, saved, score, start, texts, write_csv, write_encoder

TRAIN, TEST = texts(300, 1), texts(64, 2)
NAMES = sorted({label for _, label in TRAIN})


@pytest.fixture(scope="module")
def toy(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    folder = tmp_path_factory.mktemp("toy")
    files = {name: write_csv(folder / f"{name}.csv", ("text", "label"), rows) for name, rows in
             (("data", TRAIN), ("test", TEST))}  # fmt: skip
    return {"model": write_encoder(folder / "encoder"), **files}


def flags(toy: dict[str, str], **changes: Any) -> list[str]:
    sizes = {"steps": 30, "period": 4, "lr": 0.02, "batch": 8, "length": 16, "eval_every": 10, "device": "cpu"}
    return as_flags({**toy, "method": "pd", **sizes, **changes})


def score_of(folder: Path | str, **options: Any) -> tuple[float, float]:
    """Loss and accuracy on the test by plain transformers, one text at a time."""
    tokenizer = AutoTokenizer.from_pretrained(folder)
    model = AutoModelForSequenceClassification.from_pretrained(folder, **options).eval()
    assert [model.config.id2label[i] for i in range(len(NAMES))] == NAMES or options
    inputs = [text for text, _ in TEST]
    labels = [NAMES.index(label) for _, label in TEST]
    return score(lambda text: model(**tokenizer(text, return_tensors="pt")).logits, inputs, labels)


def learnt(toy: dict[str, str], folder: Path) -> dict[str, Any]:
    """The numbers of a run, which learned, and whose model answers as it measured."""
    numbers = saved(folder)
    # The same classifier as in the run, which has drawn it from the seed 0.
    torch.manual_seed(0)
    untrained, _ = score_of(toy["model"], num_labels=len(NAMES), ignore_mismatched_sizes=True)
    assert numbers["curve"][0] == [0, pytest.approx(untrained, abs=1e-4), 0]
    labels = [label for _, label in TEST]
    assert numbers["loss"] < 0.7 * min(untrained, frequencies([label for _, label in TRAIN], labels))
    assert numbers["accuracy"] > 0.1 + labels.count("food") / len(labels)
    assert score_of(folder) == pytest.approx((numbers["loss"], numbers["accuracy"]), abs=1e-4)
    return numbers


@pytest.mark.parametrize(
    ("method", "workers", "name"),
    quick(
        [("ddp", 2, "DDP all-reduce")],  # the others: test_image_classification.py
        [("pd", 4, "PD, ring, p=4"), ("cpd-paper", 2, "CPD sign, ring, p=4"), ("ddp", 2, "DDP all-reduce")],
    ),
)
def test_learns_and_saves_average(
    method: str, workers: int, name: str, ranks: RankPool, toy: dict[str, str], tmp_path: Path
) -> None:
    clip = 0 if method == "ddp" else 1  # without clipping it learns, too
    printed = ranks.run(start, workers, ("text_classification", flags(toy, method=method, clip=clip, output=tmp_path)))
    numbers = learnt(toy, tmp_path)
    assert name in printed[0]
    assert f"{100 * numbers['accuracy']:.2f}%" in printed[0]
    assert not any(printed[1:])
    assert (numbers["workers"], numbers["steps"]) == (workers, 30)
    assert numbers["rounds"] == (0 if method == "ddp" else 6)  # every 4th of the 24 steps after the warm-up of 6
    if method == "pd":  # two neighbours get the model, and a header per message
        assert 6 * 2 * 4 * numbers["parameters"] < numbers["bytes_after_warmup"] < 6.1 * 2 * 4 * numbers["parameters"]


def test_workers_without_evaluation_data_do_not_affect_loss(
    ranks: RankPool, toy: dict[str, str], tmp_path: Path
) -> None:
    few = write_csv(tmp_path / "few.csv", ("text", "label"), TEST[:3])
    ranks.run(start, 4, ("text_classification", flags({**toy, "test": few}, steps=1, output=tmp_path)))
    assert 0 < saved(tmp_path)["loss"] < 10


@pytest.mark.long
def test_copied_recipe_runs_under_torchrun(toy: dict[str, str], tmp_path: Path) -> None:
    printed = launch(tmp_path, "text_classification", "torchrun", flags(toy))
    assert "PD, ring, p=4" in printed
    assert learnt(toy, tmp_path / "runs" / "topics")["workers"] == 4


@pytest.mark.parametrize(
    ("changes", "sentence"),
    [
        ({"period": 0}, "2"),  # argparse's status; it has printed the sentence itself
        ({"model": "no/such"}, "text_classification: Could not load 'no/such' from a folder or the Hub"),
        ({"data": "no.csv"}, "text_classification: no.csv cannot be read"),
        ({"test": ""}, "text_classification: --data and --test must be given together"),
        ({"shards": 1}, "text_classification: --shards must be 0 or at least the number of workers (2), got 1"),
        ({"topology": "rnig"}, "text_classification: topology must be a known name, got 'rnig'"),
        ({"method": "cpd", "compressor": "sing"}, "text_classification: compressor must be one of "),
    ],
)  # fmt: skip
def test_invalid_input_is_reported(
    changes: dict[str, Any], sentence: str, ranks: RankPool, toy: dict[str, str]
) -> None:
    answers = ranks.run(start, 2, ("text_classification", flags(toy, **changes)))
    assert all(answer.startswith(sentence) and "\n" not in answer for answer in answers), answers


def test_numbers_that_make_no_sense_are_named(capsys: pytest.CaptureFixture[str]) -> None:
    for flag, least in (("--period=0", 1), ("--steps=0", 1), ("--lr=-1", 0), ("--eval-every=-1", 0), ("--seed=-1", 0)):
        with pytest.raises(SystemExit, match="2"):
            main([flag])
        name, _, value = flag.partition("=")
        assert f"{name} must be at least {least}, got {value}" in capsys.readouterr().err


@pytest.mark.long
@pytest.mark.timeout(300)
def test_the_default_encoder_is_downloaded_by_name(toy: dict[str, str], tmp_path: Path) -> None:
    """Downloads 91 MB. It needs a new process, because the Hub's client reads its variables on import."""
    options = [f"--data={toy['data']}", f"--test={toy['test']}", "--steps=2", f"--output={tmp_path / 'out'}"]
    environment = os.environ | {"HF_HUB_OFFLINE": "0", "HF_HUB_CACHE": str(tmp_path / "hub")}
    command = [sys.executable, "-m", "decent_opt.recipes.text_classification", *options]
    subprocess.run(command, env=environment, check=True)
    assert (tmp_path / "hub/models--sentence-transformers--all-MiniLM-L6-v2").is_dir()
    assert saved(tmp_path / "out")["steps"] == 2
