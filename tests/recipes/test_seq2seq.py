"""T5 with the Seq2SeqTrainer: training on bytes from scratch, saving and continued training."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForSeq2SeqLM, AutoTokenizer, ByT5Tokenizer

from decent_opt.recipes.seq2seq import Settings, load_pairs, new_model
from decent_opt.testing import RankPool, seeded
from tests.recipes.launching import launch
from tests.recipes.toys import frequencies, pairs, saved, start, write_csv

TRAIN, TEST = pairs(320, 1), pairs(64, 2)
GOSSIP = {"algorithm": "pd", "period": 4, "topology": "ring", "warmup_steps": 12}
BATCH = 16  # of the evaluation: 4 ranks have one each


@pytest.fixture(scope="module")
def toy(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    folder = tmp_path_factory.mktemp("toy")
    files = {"data": write_csv(folder / "train.csv", ("source", "target"), TRAIN)}
    return {**files, "test": write_csv(folder / "test.csv", ("source", "target"), TEST)}


def sizes(toy: dict[str, str], **changes: Any) -> list[str]:
    given = {"layers": 1, "width": 32, "length": 12, "max_steps": 60, "warmup_steps": 6, "disable_tqdm": True}
    given |= {"eval_steps": 30, "learning_rate": 0.01, "per_device_eval_batch_size": BATCH, "seed": 3} | toy | changes
    return [f"--{name}={value}" for name, value in given.items()]


def flags(toy: dict[str, str], output: Path, gossip: dict[str, Any] | None, **changes: Any) -> list[str]:
    own = ["--all_reduce"] if gossip is None else ["--decent_opt", json.dumps(gossip)]
    return [*sizes(toy, output_dir=output, **changes), *own]


@torch.no_grad()
def loss_of(model: Any, tokenizer: Any) -> float:
    """On the test as the Trainer defines it: the mean over batches of the mean over tokens."""
    losses = []
    for rows in (TEST[i : i + BATCH] for i in range(0, len(TEST), BATCH)):
        inputs = tokenizer([source for source, _ in rows], padding=True, return_tensors="pt")
        labels = tokenizer(text_target=[target for _, target in rows], padding=True, return_tensors="pt")["input_ids"]
        labels[labels == tokenizer.pad_token_id] = -100
        losses.append(float(model.eval()(**inputs, labels=labels).loss))
    return sum(losses) / len(losses)


def tokens(rows: list[tuple[str, str]]) -> list[int]:
    return [token for _, target in rows for token in ByT5Tokenizer()(target)["input_ids"]]


def learnt(folder: Path) -> dict[str, Any]:
    """The numbers of a run, which learned, and whose model has the loss that it measured."""
    numbers = saved(folder)
    with seeded(3):
        untrained = loss_of(new_model(Settings(layers=1, width=32), ByT5Tokenizer()), ByT5Tokenizer())
    assert numbers["loss"] < 0.7 * min(untrained, frequencies(tokens(TRAIN), tokens(TEST)))
    model, tokenizer = AutoModelForSeq2SeqLM.from_pretrained(folder), AutoTokenizer.from_pretrained(folder)
    assert loss_of(model, tokenizer) == pytest.approx(numbers["loss"], abs=1e-4)
    return numbers


@pytest.mark.long
@pytest.mark.parametrize(
    ("gossip", "workers", "name"),
    [
        (GOSSIP, 4, "PD, ring, p=4"),
        # Also with the Trainer, and quicker: test_lora.py.
        pytest.param(
            {**GOSSIP, "algorithm": "cpd-paper", "compressor": "sign"}, 2, "CPD sign, ring, p=4", marks=pytest.mark.long
        ),
        pytest.param(None, 2, "DDP all-reduce", marks=pytest.mark.long),
    ],
)
def test_learns_and_saves_average(
    gossip: dict[str, Any] | None, workers: int, name: str, ranks: RankPool, toy: dict[str, str], tmp_path: Path
) -> None:
    printed = ranks.run(start, workers, ("seq2seq", flags(toy, tmp_path, gossip)))
    numbers = learnt(tmp_path)
    assert (numbers["name"], numbers["workers"], numbers["accuracy"]) == (name, workers, None)
    assert name in printed[0]
    assert numbers["rounds"] == (12 if gossip else 0)  # every 4th of the 48 steps after the warm-up


@pytest.mark.long
def test_copied_recipe_runs_with_its_launch_flags(toy: dict[str, str], tmp_path: Path) -> None:
    printed = launch(tmp_path, "seq2seq", "torchrun", sizes(toy), fork=True)
    assert "4-bit all-reduce" in printed
    assert learnt(tmp_path / "runs" / "t5")["workers"] == 4


def test_continues_from_saved_model(ranks: RankPool, toy: dict[str, str], tmp_path: Path) -> None:
    with seeded(0):
        model = new_model(Settings(layers=1, width=32), ByT5Tokenizer())
    model.save_pretrained(tmp_path / "first")
    ByT5Tokenizer().save_pretrained(tmp_path / "first")
    still = flags(toy, tmp_path / "second", GOSSIP, model=tmp_path / "first", max_steps=2, learning_rate=0.0)
    ranks.run(start, 2, ("seq2seq", still))
    assert saved(tmp_path / "second")["loss"] == pytest.approx(loss_of(model, ByT5Tokenizer()), abs=1e-4)


@pytest.mark.parametrize(
    ("changes", "sentence"),
    [
        ({"model": "no/such"}, "seq2seq: Could not load 'no/such' from a folder or the Hub"),
        ({"data": "no.csv"}, "seq2seq: no.csv cannot be read"),
        ({"test": ""}, "seq2seq: --data and --test must be given together"),
    ],
)
def test_invalid_input_is_reported(
    changes: dict[str, Any], sentence: str, ranks: RankPool, toy: dict[str, str], tmp_path: Path
) -> None:
    for answer in ranks.run(start, 2, ("seq2seq", flags(toy, tmp_path, GOSSIP, **changes))):
        assert answer.startswith(sentence), answer
        assert "\n" not in answer


def start_with_own_data(rank: int, given: list[str]) -> str:
    return start(rank, "seq2seq", [flag.replace("RANK", str(rank)) for flag in given])


def test_a_table_that_one_worker_cannot_read_ends_all(ranks: RankPool, toy: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "0.csv").write_text("source,target\none,un\n", "utf-8")
    (tmp_path / "1.csv").write_text("source,target\none,un,une\n", "utf-8")
    given = flags(toy, tmp_path, GOSSIP, data=tmp_path / "RANK.csv")
    first, second = ranks.run(start_with_own_data, 2, (given,))
    assert second.startswith(f"seq2seq: {tmp_path}/1.csv: line 2 must have 2 cells like the header, got 3")
    assert first == second.replace("seq2seq: ", "seq2seq: rank 1 failed: ", 1)


def test_the_default_task_is_to_put_the_spaces_back() -> None:
    train, test = load_pairs()
    assert len(train) > 4000
    assert len(test) > 100
    assert all(" " not in source and target.replace(" ", "") == source for source, target in [*train, *test])
    assert not set(train) & set(test)
