"""The scripts of others find the data and models that their command lines name; none of them is started here."""

from __future__ import annotations

import math
import sys
from itertools import pairwise
from pathlib import Path
from unittest import mock

import pytest
import transformers

from benchmarks import jsonl, scripts, scripts_data
from benchmarks.stand_ins import evaluate

pytestmark = pytest.mark.long  # these check a benchmark script, not the package


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("scripts")
    scripts_data.write_all(folder)
    return folder


@pytest.mark.parametrize("name", scripts.SCRIPTS)
def test_command_lines(folder: Path, name: str) -> None:
    ddp, ours, other = (
        scripts.command(scripts.Case(name, scripts.SCRIPTS[name].flags, method, 2, 7), Path("clone"))
        for method in (scripts.DDP, scripts.OURS, '{"period": 8}')
    )
    script = str(Path("clone", scripts.SCRIPTS[name].file).resolve())
    start = ddp.index("--nproc-per-node=2") + 1
    assert ddp[0] == sys.executable and script in ddp and "7" in ddp
    assert ours == [*ddp[:start], "-m", "decent_opt.run", *ddp[start:]]
    assert other == [*ddp[:start], "-m", "decent_opt.run", "--config", '{"period": 8}', *ddp[start:]]
    read = ("--model_name_or_path", "--dataset_name", "--train_file", "--validation_file")
    assert all((folder / value).exists() for flag, value in pairwise(ddp) if flag in read)


def test_data(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As the scripts load them; the two names are those of the hub."""
    from datasets import load_dataset

    monkeypatch.chdir(folder)
    columns = {
        "lines": ["text"],
        "openings": ["text", "opening"],
        "orders": ["prompt", "chosen", "rejected"],
        "topics": ["text", "label"],
    }
    for name, expected in columns.items():
        found = load_dataset(name, cache_dir=str(folder / "cache"))
        assert found["train"].column_names == found["test"].column_names == expected
        assert len(found["train"]) > 5000 and len(found["test"]) >= 800
    pairs = load_dataset("nyu-mll/glue", "mrpc", cache_dir=str(folder / "cache"))
    assert {name: len(part) for name, part in pairs.items()} == {"train": 1000, "validation": 1000}
    assert sum(pairs["validation"]["label"]) == 500


@pytest.mark.parametrize(
    ("name", "kind"),
    [("bert-base-cased", "SequenceClassification"), ("gpt2", "CausalLM"), ("t5", "Seq2SeqLM")],
)
def test_models(folder: Path, name: str, kind: str) -> None:
    model = getattr(transformers, f"AutoModelFor{kind}").from_pretrained(folder / name)
    assert 0.15e6 < model.num_parameters() < 1e6
    inputs = transformers.AutoTokenizer.from_pretrained(folder / name)("net profit", "and loss", return_tensors="pt")
    if kind == "SequenceClassification":
        assert inputs["token_type_ids"].tolist() == [[0, 0, 0, 0, 1, 1, 1]]
        assert model(**inputs).logits.shape == (1, 2)
    else:
        loss = model(input_ids=inputs["input_ids"], labels=inputs["input_ids"]).loss.item()
        assert loss == pytest.approx(math.log(2048), rel=0.2)  # it knows nothing


def test_scores_and_table(tmp_path: Path) -> None:
    assert scripts.score("{'eval_loss': '6.1'}\n{'eval_loss': 5.43, 'eval_accuracy': '0.1'}\n", "loss") == 5.43
    assert scripts.score("epoch 3: {'accuracy': 0.951}", "accuracy") == 0.951
    metric = evaluate.load("glue", "mrpc")
    metric.add_batch(predictions=[1, 0], references=[1, 1])
    metric.add_batch(predictions=[1, 0], references=[1, 0])
    assert metric.compute() == {"accuracy": 0.75}
    assert metric.compute(predictions=[1], references=[1]) == {"accuracy": 1.0}

    file = tmp_path / "scripts.jsonl"
    for method, scores in {"ddp": (5.0, 6.0), "ours": (5.2, 6.3, 9.0)}.items():
        for seed, score in enumerate(scores):
            jsonl.append(file, {**scripts.Case("sft", "--a 1", method, 2, seed)._asdict(), "score": score})
    with mock.patch.object(scripts, "RESULTS", file):
        (line,) = scripts.table()[2:]
    assert line == "| `sft.py` | `--a 1` | 2 | loss | 5.500 ± 0.707 | 5.750 | +4.5 % | 2 |"
