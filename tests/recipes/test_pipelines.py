"""What a recipe saves opens in transformers' `pipeline`, whoever trained the model before."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer, pipeline

from decent_opt.recipes import causal_lm, text_classification
from decent_opt.recipes.support.labelled import Labelled
from decent_opt.recipes.support.models import classifier
from tests.recipes.toys import texts, write_csv, write_encoder, write_language_model, write_text

ROWS = texts(48, 0)


@pytest.fixture
def table(tmp_path: Path) -> str:
    return write_csv(tmp_path / "a.csv", ("text", "label"), ROWS)


def test_a_new_language_model_writes_and_takes_batches(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    toy = ["--layers=1", "--width=32", "--heads=2", "--context=16", "--vocabulary=300", "--steps=2", "--eval-every=0"]
    causal_lm.main([*toy, "--data", write_text(tmp_path), "--output", str(tmp_path / "lm")])
    write = pipeline("text-generation", str(tmp_path / "lm"))
    short, long = write(["3 green", "12 green bottles"], batch_size=2)
    assert short[0]["generated_text"].startswith("3 green")
    assert long[0]["generated_text"].startswith("12 green bottles")


def test_pretrained_model_gets_suitable_lr_and_optimizer() -> None:
    def suited(**options: object) -> tuple[str, float, int]:
        settings = causal_lm.suited(causal_lm.Settings(**options))  # type: ignore[arg-type]
        return settings.optimizer, settings.lr, settings.warmup_steps

    assert suited() == ("sgd", 0.5, 0)
    assert suited(model="gpt2", steps=100) == ("adamw", 5e-5, 0)  # the library's default has no warm-up
    assert suited(model="gpt2", steps=100, method="cpd-paper") == ("adamw", 5e-5, 20)
    assert suited(model="gpt2", lora=8, steps=100, method="pd") == ("adamw", 5e-4, 20)
    assert suited(model="runs/lm", lr=0.1) == ("sgd", 0.1, 0)  # as it always was
    assert suited(model="gpt2", optimizer="sgd") == ("sgd", 0.05, 0)


def test_adapters_are_merged_into_what_is_saved(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("peft")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    text = write_text(tmp_path)
    model = write_language_model(tmp_path / "model", text, tmp_path / "cache")
    sizes = ["--context=16", "--steps=3", "--eval-every=0", "--lora=4", "--lr=0.005"]
    causal_lm.main([*sizes, "--model", model, "--data", text, "--output", str(tmp_path / "out")])
    assert pipeline("text-generation", str(tmp_path / "out"))("3 green")[0]["generated_text"].startswith("3 green")


def test_classifier_keeps_known_label_ids(tmp_path: Path, table: str) -> None:
    """Published models have their classes in any order; sorted by name they would all be wrong."""
    names = ["sport", "food", "sky"]
    model = classifier(AutoModelForSequenceClassification, write_encoder(tmp_path / "model"), names)
    assert model.config.id2label == dict(enumerate(names))
    model.save_pretrained(tmp_path / "model")
    again = classifier(AutoModelForSequenceClassification, str(tmp_path / "model"), sorted(names))
    assert again.config.id2label == dict(enumerate(names))
    assert again.config.label2id == {"sport": 0, "food": 1, "sky": 2}
    torch.testing.assert_close(again.classifier.weight, model.classifier.weight)
    other = classifier(AutoModelForSequenceClassification, str(tmp_path / "model"), ["a", "b", "c"])  # as many
    assert not torch.equal(other.classifier.weight, model.classifier.weight)

    part = Labelled(["x", "y"], torch.tensor([0, 2]), ("food", "sky", "sport")).in_order(names)
    assert (part.names, part.labels.tolist()) == (tuple(names), [1, 0])


def test_a_decoder_classifies(tmp_path: Path, table: str) -> None:
    model = write_language_model(tmp_path / "model", write_text(tmp_path), tmp_path / "cache")
    tokenizer = AutoTokenizer.from_pretrained(model)
    tokenizer.pad_token = None  # as GPT-2's
    tokenizer.save_pretrained(model)
    flags = ["--model", model, "--data", table, "--test", table, "--length=8", "--steps=2", "--eval-every=0"]
    text_classification.main([*flags, "--output", str(tmp_path / "out")])
    answers = pipeline("text-classification", str(tmp_path / "out"))(["star and moon", "soup"], batch_size=2)
    assert {answer["label"] for answer in answers} <= {"food", "sky", "sport"}
