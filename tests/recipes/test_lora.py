"""LoRA with the Trainer: only the adapters travel; the adapter and the merged model give the logged loss."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest
from transformers import AutoConfig, AutoModelForSequenceClassification, AutoTokenizer

from decent_opt.recipes.api import with_adapters
from decent_opt.recipes.support.catalogue import HERE
from decent_opt.testing import RankPool, seeded
from tests.recipes.launching import launch
from tests.recipes.toys import frequencies, saved, score, start, texts, write_csv, write_encoder

TRAIN, TEST = texts(320, 1), texts(64, 2)
NAMES = sorted({label for _, label in TRAIN})
CLASSES: dict[str, Any] = {"num_labels": len(NAMES), "ignore_mismatched_sizes": True}
GOSSIP = {"algorithm": "pd", "period": 4, "topology": "ring", "warmup_steps": 8}


@pytest.fixture(scope="module")
def toy(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    folder = tmp_path_factory.mktemp("toy")
    files = {"data": write_csv(folder / "train.csv", ("text", "label"), TRAIN)}
    files["test"] = write_csv(folder / "test.csv", ("text", "label"), TEST)
    return {"model": write_encoder(folder / "encoder"), **files}


def sizes(toy: dict[str, str], **changes: Any) -> list[str]:
    given = {"rank": 4, "length": 16, "max_steps": 40, "warmup_steps": 4, "eval_steps": 20, "disable_tqdm": True}
    given |= {"learning_rate": 0.03, "per_device_train_batch_size": 8, "seed": 3} | toy | changes
    return [f"--{name}={value}" for name, value in given.items()]


def flags(toy: dict[str, str], output: Path, gossip: dict[str, Any] | None, **changes: Any) -> list[str]:
    own = ["--all_reduce"] if gossip is None else ["--decent_opt", json.dumps(gossip)]
    return [*sizes(toy, output_dir=output, **changes), *own]


def score_of(model: Any, folder: Path | str) -> tuple[float, float]:
    """Loss and accuracy on the test, one text at a time."""
    tokenizer = AutoTokenizer.from_pretrained(folder)
    labels = [NAMES.index(label) for _, label in TEST]
    model.eval()
    return score(lambda text: model(**tokenizer(text, return_tensors="pt")).logits, [text for text, _ in TEST], labels)


def learnt(toy: dict[str, str], folder: Path) -> dict[str, Any]:
    """The numbers of a run, which learned, and whose adapter and merged model answer as it measured."""
    from peft import AutoPeftModelForSequenceClassification

    numbers = saved(folder)
    with seeded(3):
        base = AutoModelForSequenceClassification.from_pretrained(toy["model"], **CLASSES)
    untrained, _ = score_of(base, toy["model"])
    labels = [label for _, label in TEST]
    assert numbers["loss"] < 0.8 * min(untrained, frequencies([label for _, label in TRAIN], labels))
    assert numbers["accuracy"] > 0.1 + labels.count("food") / len(labels)

    wanted = pytest.approx((numbers["loss"], numbers["accuracy"]), abs=1e-4)
    merged = folder / "merged"
    assert score_of(AutoModelForSequenceClassification.from_pretrained(merged), merged) == wanted
    # The adapter alone, on the encoder that there was, by the lines of the manual.
    page = (Path(__file__).parents[2] / "recipes" / "README.md").read_text("utf-8")
    (lines,) = re.findall(r"```python\n([^`]*AutoPeftModel[^`]*)```", page)
    kinds = AutoConfig, AutoModelForSequenceClassification, AutoPeftModelForSequenceClassification
    names: dict[str, Any] = {kind.__name__: kind for kind in kinds}
    exec(lines.replace("runs/lora", folder.as_posix()), names)
    assert score_of(names["model"], folder) == wanted
    assert list(names["model"].config.id2label.values()) == NAMES
    return numbers


@pytest.mark.long
@pytest.mark.parametrize(
    ("gossip", "workers", "name"),
    [
        pytest.param(GOSSIP, 4, "PD, ring, p=4", marks=pytest.mark.long),  # test_seq2seq.py has it as well
        ({**GOSSIP, "algorithm": "cpd-paper", "compressor": "sign"}, 2, "CPD sign, ring, p=4"),
        pytest.param(None, 2, "DDP all-reduce", marks=pytest.mark.long),  # test_text_classification.py has it as well
    ],
)
def test_learns_and_saves_average(
    gossip: dict[str, Any] | None, workers: int, name: str, ranks: RankPool, toy: dict[str, str], tmp_path: Path
) -> None:
    printed = ranks.run(start, workers, ("lora", flags(toy, tmp_path, gossip)))
    numbers = learnt(toy, tmp_path)
    # A and B of rank 4 for query and value, 2 x 2 x 32 x 4, and a classifier of 3 x 32 + 3.
    assert numbers["parameters"] == 512 + 99
    assert numbers["name"] == name
    assert name in printed[0]
    assert numbers["rounds"] == (8 if gossip else 0)  # every 4th of the 32 steps after the warm-up
    if name.startswith("PD"):
        assert 8 * 2 * 4 * 611 < numbers["bytes_after_warmup"] < 8 * 2 * (4 * 611 + 100)
    if not gossip:
        assert numbers["bytes_sent"] == 40 * 4 * 611


@pytest.mark.long
def test_copied_recipe_runs_with_its_launch_flags(toy: dict[str, str], tmp_path: Path) -> None:
    printed = launch(tmp_path, "lora", "torchrun", sizes(toy), fork=True)
    assert "4-bit all-reduce" in printed
    assert learnt(toy, tmp_path / "runs" / "lora")["workers"] == 4


@pytest.mark.parametrize(
    ("gossip", "changes", "sentence"),
    [
        (GOSSIP, {"model": "no/such"}, "lora: Could not load 'no/such' from a folder or the Hub"),
        (GOSSIP, {"data": "no.csv"}, "lora: no.csv cannot be read"),
        ({"perod": 4}, {}, "lora: "),
        ({"period": 0}, {}, "lora: period must be "),
        (GOSSIP, {"no_such_flag": 1}, "2"),  # argparse's status; it has printed the sentence itself
    ],
)
def test_invalid_input_is_reported(
    gossip: dict[str, Any], changes: dict[str, Any], sentence: str, ranks: RankPool, toy: dict[str, str], tmp_path: Path
) -> None:
    for answer in ranks.run(start, 2, ("lora", flags(toy, tmp_path, gossip, **changes))):
        assert answer.startswith(sentence), answer
        assert "\n" not in answer


@pytest.mark.parametrize(
    ("method", "name"),
    [
        ("allreduce", "4-bit all-reduce"),
        pytest.param(HERE / "configs/decent_sign.yaml", "CPD sign, ring, p=8", marks=pytest.mark.long),
    ],
    ids=["name", "file"],
)
def test_the_method_is_reported(method: Any, name: str, ranks: RankPool, toy: dict[str, str], tmp_path: Path) -> None:
    ranks.run(start, 2, ("lora", sizes(toy, output_dir=tmp_path, decent_opt=method, max_steps=2)))
    numbers = saved(tmp_path)
    assert (numbers["name"], numbers["rounds"]) == (name, 0)
    assert numbers["bytes_sent"] > 0


def test_a_run_with_lora_a_frozen_resumes_only_so(ranks: RankPool, toy: dict[str, str], tmp_path: Path) -> None:
    given = sizes(toy, output_dir=tmp_path, max_steps=2, save_steps=2, resume_from_checkpoint="auto")
    ranks.run(start, 2, ("lora", [*given, "--freeze_lora_a"]))
    given.append("--max_steps=3")
    assert "differs in the trained parameters" in ranks.run(start, 2, ("lora", given))[0]
    assert "Resuming after step 2 of 3" in ranks.run(start, 2, ("lora", [*given, "--freeze_lora_a"]))[0]


def test_with_adapters_freezes_lora_a_by_default(toy: dict[str, str]) -> None:
    """Copies of the recipe of 0.7.0 rely on this."""
    model = with_adapters(AutoModelForSequenceClassification.from_pretrained(toy["model"]), 4, "SEQ_CLS")
    trained = {name.split(".")[-3] for name, p in model.named_parameters() if p.requires_grad and "lora" in name}
    assert trained == {"lora_B"}


def test_one_process_trains_without_gossip(ranks: RankPool, toy: dict[str, str], tmp_path: Path) -> None:
    ranks.run(start, 1, ("lora", flags(toy, tmp_path, GOSSIP, max_steps=3)))
    numbers = saved(tmp_path)
    assert (numbers["workers"], numbers["bytes_sent"], numbers["rounds"]) == (1, 0, 0)


@pytest.mark.parametrize(
    ("first", "then"),
    [
        pytest.param(GOSSIP, GOSSIP, marks=pytest.mark.long),
        (None, None),
        pytest.param(None, GOSSIP, marks=pytest.mark.long),
    ],
)
def test_save_steps_saves_and_a_resumed_run_counts_its_own_steps(
    first: dict[str, Any] | None, then: dict[str, Any] | None, ranks: RankPool, toy: dict[str, str], tmp_path: Path
) -> None:
    ranks.run(start, 2, ("lora", flags(toy, tmp_path, first, max_steps=12, save_steps=12)))
    more = {"resume_from_checkpoint": tmp_path / "checkpoint-12", "save_steps": 12, "save_strategy": "no"}
    printed = ranks.run(start, 2, ("lora", flags(toy, tmp_path, then, max_steps=24, **more)))
    assert "after step 12" in printed[0]
    # Every 4th step sends what an all-reduce does, and a header of 3 % of that.
    assert saved(tmp_path)["all_reduce_ratio"] == pytest.approx(4 if then else 1, rel=0.05)
    assert not (tmp_path / "checkpoint-24").exists()


@pytest.mark.parametrize("method", [None, pytest.param({"algorithm": "onebit"}, marks=pytest.mark.long)])
def test_repeating_a_finished_run_keeps_its_adapters_and_its_report(
    method: dict[str, Any] | None, ranks: RankPool, toy: dict[str, str], tmp_path: Path
) -> None:
    given = flags(toy, tmp_path, method, max_steps=3, save_steps=3, resume_from_checkpoint="auto")
    ranks.run(start, 2, ("lora", given))
    files = {name: (tmp_path / name).read_bytes() for name in ("adapter_model.safetensors", "report.json")}
    (tmp_path / "checkpoint-9").mkdir()  # an interrupted save
    assert "Resuming after step 3 of 3" in ranks.run(start, 2, ("lora", given))[0]
    assert files == {name: (tmp_path / name).read_bytes() for name in files}
    (tmp_path / "report.json").unlink()
    ranks.run(start, 2, ("lora", given))
    assert saved(tmp_path)["steps"] == 3


@pytest.mark.parametrize(
    ("first", "name"), [([], "4-bit all-reduce"), (["--decent_opt=onebit"], "CPD sign, auto, p=1")]
)
def test_the_default_is_the_all_reduce_unless_a_resumed_run_has_another_method(
    first: list[str], name: str, ranks: RankPool, toy: dict[str, str], tmp_path: Path
) -> None:
    given = sizes(toy, output_dir=tmp_path, save_steps=2, resume_from_checkpoint="auto")
    (tmp_path / "checkpoint-1").mkdir()  # an interrupted first save
    ranks.run(start, 2, ("lora", [*given, "--max_steps=2", *first]))
    assert saved(tmp_path)["name"] == name
    assert "Resuming after step 2 of 4" in ranks.run(start, 2, ("lora", [*given, "--max_steps=4"]))[0]
    assert saved(tmp_path)["name"] == name
