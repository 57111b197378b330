"""The recipe under the real DeepSpeed: what it learns, sends and saves; and a copy of it under DeepSpeed's launcher."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from transformers import AutoModelForCausalLM

pytest.importorskip("deepspeed", reason="deepspeed is not installed")

from decent_opt.communication import ring_all_reduce_bytes
from decent_opt.errors import ConfigError
from decent_opt.recipes import deepspeed_lm
from decent_opt.recipes.deepspeed_lm import Settings, train
from decent_opt.recipes.support import catalogue
from decent_opt.recipes.support.report import Run
from decent_opt.recipes.support.text import load_corpus
from decent_opt.testing import RankPool
from tests.helpers.combinations import quick
from tests.integrations.deepspeed.small_deepspeed import ready
from tests.recipes.launching import launch
from tests.recipes.toys import as_flags, check_language_model, saved, write_language_model, write_text

pytestmark = pytest.mark.timeout(200)
TOY = {"layers": 1, "width": 32, "context": 16, "steps": 14, "eval_every": 7, "eval_tokens": 2048}


@pytest.fixture
def file(tmp_path: Path) -> str:
    return write_text(tmp_path)


def settings(tmp_path: Path, file: str, config: str, **changes: Any) -> Settings:
    """At toy size, with a config of the recipe's at a period of 4."""
    ds = json.loads((catalogue.HERE / "configs" / f"{config}.json").read_text("utf-8"))
    ds["decent_opt"]["period"] = 4
    (tmp_path / f"{config}.json").write_text(json.dumps(ds), "utf-8")
    options = {**TOY, "data": (file,), "config": str(tmp_path / f"{config}.json"), **changes}
    return Settings(**options)


def run(rank: int, settings: Settings, cache: Path) -> tuple[Run, int]:
    """What the recipe says; and the bytes of all tensors that were all-reduced, but for numbers."""
    from decent_opt.integrations.deepspeed import init_distributed

    ready()
    init_distributed()
    reduced, all_reduce = 0, dist.all_reduce

    def counted(tensor: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
        nonlocal reduced
        reduced += tensor.nbytes if tensor.numel() > 1 else 0
        return all_reduce(tensor, *args, **kwargs)

    dist.all_reduce = counted  # type: ignore[assignment]
    try:
        found = train(settings, load_corpus(settings.data, cache=cache))
    finally:
        dist.all_reduce = all_reduce
    return found, reduced


@pytest.mark.parametrize(
    ("config", "n"), quick([("deepspeed_pd", 2)], [("deepspeed_pd", 2), ("deepspeed_sign", 2), ("deepspeed_zero3", 4)])
)
def test_learns_and_saves_consensus(deepspeed_ranks: RankPool, tmp_path: Path, file: str, config: str, n: int) -> None:
    wanted = settings(tmp_path, file, config, steps=42, eval_every=21, output=str(tmp_path / "model"))
    results = [found for found, _ in deepspeed_ranks.run(run, n, (wanted, tmp_path / "cache"))]
    first = results[0]
    assert [step for step, _, _ in first.curve] == [0, 21, 42]
    assert all((r.loss, r.curve, r.distance) == (first.loss, first.curve, first.distance) for r in results)
    corpus = load_corpus([file], cache=tmp_path / "cache")
    windows = corpus.validation_windows(TOY["context"], TOY["eval_tokens"])
    assert first.loss < first.curve[0][1]
    check_language_model(tmp_path / "model", first.loss, corpus, windows)
    assert first.distance > 0  # two local steps after the last round
    assert (first.workers, first.rounds) == (2, 10)
    bits = 1 if config == "deepspeed_sign" else 32
    assert 1.0 <= 8 * first.bytes_sent / (10 * bits * first.parameters) < 1.5  # headers, scales, padding


def test_allreduce_baseline(deepspeed_ranks: RankPool, tmp_path: Path, file: str) -> None:
    wanted = settings(tmp_path, file, "deepspeed_pd", method="all-reduce")
    found = deepspeed_ranks.run(run, 2, (wanted, tmp_path / "cache"))
    for result, reduced in found:
        assert result.bytes_sent == ring_all_reduce_bytes(reduced, 2) > 0
        assert (result.rounds, result.name, result.all_reduce_ratio) == (0, "all-reduce", 1.0)


@pytest.mark.parametrize(
    ("algorithm", "name"),
    [(None, "4-bit all-reduce"), pytest.param("onebit", "CPD sign, auto, p=1", marks=pytest.mark.long)],
)
def test_methods_by_name(deepspeed_ranks: RankPool, tmp_path: Path, file: str, algorithm: str, name: str) -> None:
    wanted = Settings(**{**TOY, "steps": 4, "eval_tokens": 512}, data=(file,), algorithm=algorithm)
    found, _ = deepspeed_ranks.run(run, 2, (wanted, tmp_path / "cache"))[0]
    assert found.name == name
    assert found.loss < found.curve[0][1]
    assert found.all_reduce_ratio > 4


def pretrained_run(rank: int, settings: Settings, cache: Path) -> Run:
    from transformers import AutoTokenizer

    from decent_opt.integrations.deepspeed import init_distributed

    ready()
    init_distributed()
    return train(settings, load_corpus(settings.data, tokenizer=AutoTokenizer.from_pretrained(settings.model)))


def test_continues_from_saved_model_and_reports_warmup_separately(
    deepspeed_ranks: RankPool, tmp_path: Path, file: str
) -> None:
    first = write_language_model(tmp_path / "first", file, tmp_path / "cache")
    wanted = settings(tmp_path, file, "deepspeed_pd", model=first, steps=12)
    ds = json.loads(Path(wanted.config).read_text("utf-8"))
    ds["decent_opt"]["warmup_steps"] = 4
    Path(wanted.config).write_text(json.dumps(ds), "utf-8")
    found = deepspeed_ranks.run(pretrained_run, 2, (wanted, tmp_path / "cache"))[0]
    assert found.parameters == sum(p.numel() for p in AutoModelForCausalLM.from_pretrained(first).parameters())
    assert (found.warmup_steps, found.rounds) == (4, 2)
    assert 2 * 4 * found.parameters <= found.bytes_after_warmup < 1.1 * 2 * 4 * found.parameters
    assert 3.5 < found.all_reduce_ratio <= 4  # every 4th of the 8 steps after it


def test_blocks_of_gradients_in_place_of_the_gossip(deepspeed_ranks: RankPool, tmp_path: Path, file: str) -> None:
    wanted = settings(tmp_path, file, "deepspeed_pd", steps=42, eval_every=21)
    ds = json.loads(Path(wanted.config).read_text("utf-8"))
    del ds["decent_opt"]
    Path(wanted.config).write_text(json.dumps(ds | {"decent_opt_blocks": {"tau": 0.25, "warmup_steps": 2}}), "utf-8")
    found, _ = deepspeed_ranks.run(run, 2, (wanted, tmp_path / "cache"))[0]
    assert found.loss < found.curve[0][1]
    assert (found.workers, found.rounds, found.distance, found.warmup_steps) == (2, 0, 0.0, 2)
    assert found.bytes_sent - found.bytes_after_warmup == 2 * ring_all_reduce_bytes(4 * found.parameters, 2)
    assert 3.5 < found.all_reduce_ratio <= 4


def test_a_config_that_is_not_there_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"--config must be a DeepSpeed config in JSON, got 'no\.json'"):
        deepspeed_lm.read_config("no.json")


def test_a_worker_takes_one_thread_where_the_launcher_says_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    def stop() -> None:
        raise ConfigError("enough")

    monkeypatch.setattr(deepspeed_lm, "init_distributed", stop)
    monkeypatch.setenv("LOCAL_RANK", "0")
    threads = torch.get_num_threads()
    try:
        for variable, expected in (("2", 2), (None, 1)):
            torch.set_num_threads(2)
            monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
            if variable:
                monkeypatch.setenv("OMP_NUM_THREADS", variable)
            with pytest.raises(SystemExit, match="deepspeed_lm: enough"):
                deepspeed_lm.main([])
            assert torch.get_num_threads() == expected
    finally:
        torch.set_num_threads(threads)


@pytest.mark.parametrize(
    ("launcher", "workers"), [("deepspeed", 2), pytest.param("torchrun", 4, marks=pytest.mark.long)]
)
def test_copied_recipe_runs_under_its_launchers(launcher: str, workers: int, tmp_path: Path, file: str) -> None:
    flags = as_flags({**TOY, "steps": 42, "eval_every": 21})
    launch(
        tmp_path,
        "deepspeed_lm",
        launcher,
        [*flags, "--data", file, "--output", "out"],
        workers,
        fork=launcher == "torchrun",
    )
    numbers = saved(tmp_path / "out")
    assert (numbers["workers"], numbers["rounds"]) == (workers, 0)  # Both of the catalogue's lines select allreduce.
    assert numbers["loss"] < numbers["curve"][0][1]
    corpus = load_corpus([file], cache=tmp_path / "cache" / "decent_opt")
    windows = corpus.validation_windows(TOY["context"], TOY["eval_tokens"])
    check_language_model(tmp_path / "out", numbers["loss"], corpus, windows)
    compiled = [file.name for file in tmp_path.rglob("*.so") if not file.is_symlink()]  # `launch` links cached ones.
    assert all(name.startswith("kernels-") for name in compiled)  # ours; nothing of DeepSpeed's
