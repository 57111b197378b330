"""The recipe for FSDP2 at toy size: two replicas of two shards learn, and what is saved is their average."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM

from decent_opt.errors import ConfigError
from decent_opt.recipes.fsdp_lm import Settings, train
from decent_opt.recipes.support.report import Run
from decent_opt.recipes.support.text import load_corpus
from decent_opt.testing import RankPool
from tests.helpers.combinations import quick
from tests.recipes.launching import launch
from tests.recipes.toys import as_flags, check_language_model, saved, start, write_language_model, write_text

TOY = {"layers": 1, "width": 32, "context": 16, "steps": 40, "period": 4, "eval_every": 20, "eval_tokens": 2048}


@pytest.fixture
def file(tmp_path: Path) -> str:
    return write_text(tmp_path)


def run(rank: int, settings: Settings, cache: Path) -> Run:
    return train(settings, load_corpus(settings.data, 300, cache=cache), progress=False)


@pytest.mark.parametrize("method", quick(["pd"], ["pd", "cpd-paper", "hsdp"]))
def test_learns_and_saves_average(own_ranks: RankPool, tmp_path: Path, file: str, method: str) -> None:
    corpus = load_corpus([file], 300, cache=tmp_path / "cache")
    settings = Settings(method=method, data=(file,), device="cpu", output=str(tmp_path / "out"), **TOY)
    results = own_ranks.run(run, 4, (settings, tmp_path / "cache"))
    assert len({found.loss for found in results}) == 1
    found = results[0]
    windows = corpus.validation_windows(TOY["context"], TOY["eval_tokens"])
    assert found.loss < found.curve[0][1]
    check_language_model(tmp_path / "out", found.loss, corpus, windows)
    assert found.rounds == (0 if method == "hsdp" else 10)
    assert found.bytes_sent > 0


@pytest.mark.long
def test_copied_recipe_runs_with_its_launch_flags(tmp_path: Path, file: str) -> None:
    flags = as_flags(TOY)
    printed = launch(tmp_path, "fsdp_lm", "torchrun", [*flags, "--algorithm=pd", "--data", file], fork=True)
    assert "PD, ring, p=4" in printed
    numbers = saved(tmp_path / "runs" / "fsdp")
    assert numbers["loss"] < numbers["curve"][0][1]
    corpus = load_corpus([file], cache=tmp_path / "cache" / "decent_opt")
    windows = corpus.validation_windows(TOY["context"], TOY["eval_tokens"])
    check_language_model(tmp_path / "runs" / "fsdp", numbers["loss"], corpus, windows)


def test_continues_from_saved_model(own_ranks: RankPool, tmp_path: Path, file: str) -> None:
    first = write_language_model(tmp_path / "first", file, tmp_path / "cache")
    flags = as_flags({**TOY, "steps": 2, "lr": 0.0})
    more = ["--algorithm=pd", "--device=cpu", "--model", first, "--data", file, "--output", str(tmp_path / "second")]
    own_ranks.run(start, 2, ("fsdp_lm", [*flags, *more]))
    before, after = (AutoModelForCausalLM.from_pretrained(tmp_path / name) for name in ("first", "second"))
    assert all(torch.equal(a, b) for a, b in zip(before.parameters(), after.parameters(), strict=True))
    assert saved(tmp_path / "second")["loss"] == pytest.approx(saved(tmp_path / "second")["curve"][0][1], rel=0.05)


@pytest.mark.long
@pytest.mark.parametrize(("method", "name"), [("onebit", "CPD sign, auto, p=1"), (None, "4-bit all-reduce")])
def test_methods_by_name(own_ranks: RankPool, tmp_path: Path, file: str, method: str, name: str) -> None:
    load_corpus([file], 300, cache=tmp_path / "cache")
    settings = Settings(method=method, data=(file,), device="cpu", **{**TOY, "period": None, "steps": 12})
    found = own_ranks.run(run, 4, (settings, tmp_path / "cache"))[0]
    assert found.name == name
    assert found.loss < found.curve[0][1]
    assert found.all_reduce_ratio > 4


def refused(rank: int) -> str:
    try:
        train(Settings(per_host=3), None, progress=False)  # type: ignore[arg-type]
    except ConfigError as error:
        return str(error)
    return "accepted"


def test_hosts_have_to_divide_the_ranks(own_ranks: RankPool) -> None:
    assert own_ranks.run(refused, 2, ()) == ["--per-host must divide the number of ranks, 2, got 3."] * 2
