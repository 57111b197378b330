"""The demo with a toy model, the download of its real one, and the arithmetic of its table."""

from __future__ import annotations

import io
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest
import torch
import transformers
from rich.console import Console

from decent_opt.config.shares import weight_share_for
from decent_opt.recipes import demo
from decent_opt.recipes.demo import Outcome
from decent_opt.recipes.support import demo_job
from decent_opt.recipes.support.text import read_text

SPECIAL_TOKENS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]"]


@pytest.fixture(autouse=True)
def restored_logging() -> Iterator[None]:
    """Undo the demo's silencing of transformers."""
    level = transformers.logging.get_verbosity()
    had_bars = transformers.logging.is_progress_bar_enabled()
    yield
    transformers.logging.set_verbosity(level)
    if had_bars:
        transformers.logging.enable_progress_bar()


@pytest.fixture
def toy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Path:
    """Make the demo load a new, small BERT from a folder, and return that folder."""
    folder = tmp_path / "toy"
    monkeypatch.setattr(demo_job, "MODEL", str(folder))
    monkeypatch.setattr(demo_job, "CHARACTERS", 30_000)
    words = sorted(set(re.findall(r"\w+|\S", read_text()[:30_000].lower())))
    vocabulary = ["unused", *SPECIAL_TOKENS, "unused2", *words]
    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
    torch.manual_seed(0)
    config = transformers.BertConfig(vocab_size=len(vocabulary), max_position_embeddings=demo_job.CONTEXT, **sizes)
    transformers.BertForMaskedLM(config).save_pretrained(folder)
    (folder / "vocab.txt").write_text("\n".join(vocabulary), "utf-8")
    capfd.readouterr()
    return folder


def test_the_table_computes_the_step_time_and_the_speed() -> None:
    outcomes = {
        demo.ONE_HOST.name: Outcome({0: 6.0, 8: 5.1}, 0, 0.084),
        demo.PLAIN.name: Outcome({0: 6.0, 8: 5.0}, 2_500_000, 0.05),
    }
    text = io.StringIO()
    Console(file=text, width=100).print(demo.tabulate(outcomes, mbit=1000))
    lines = [" ".join(line.split()) for line in text.getvalue().splitlines()]
    assert "1000 Mbit/s" in text.getvalue()
    assert "one host 5.100 +2.0% 0.00 84 ms 84 ms 1.00x" in lines
    assert "plain FSDP2 5.000 2.50 50 ms 70 ms 1.20x" in lines


def test_sparse_runs_as_the_manual_advises() -> None:
    (row,) = (row for row in demo.ROWS if row.name == "sparse")
    assert row.is_sharded
    assert row.options is not None
    assert row.options["weight_share"] == weight_share_for(round(1 / row.options["tau"]))


def test_the_model_has_berts_loss_on_the_tokens_of_the_text(toy: Path) -> None:
    model, sequences = demo_job.load_job()
    bert = transformers.BertForMaskedLM.from_pretrained(toy).eval()
    kept = model.encoder.embeddings.word_embeddings.weight
    tokens = torch.cdist(kept, bert.get_input_embeddings().weight).argmin(1)
    vocabulary = (toy / "vocab.txt").read_text("utf-8").split()
    assert [vocabulary[token] for token in tokens[:5]] == SPECIAL_TOKENS
    assert [vocabulary[token] for token in tokens[sequences[0, [0, -1]]]] == ["[CLS]", "[SEP]"]

    inputs = tokens[sequences[:4]]
    inputs[:, demo_job.MASKED] = vocabulary.index("[MASK]")
    logits = bert(inputs).logits[:, demo_job.MASKED][..., tokens]
    expected = torch.nn.functional.cross_entropy(logits.flatten(0, 1), sequences[:4, demo_job.MASKED].flatten())
    torch.testing.assert_close(model(sequences[:4]), expected)


@pytest.mark.usefixtures("toy")
def test_the_demo_writes_everything(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(demo, "BATCH", 4)
    monkeypatch.setattr(demo, "HELD_OUT", 8)
    demo.main(["--steps", "16", "--out", str(tmp_path)])
    printed, errors = capfd.readouterr()
    assert not errors
    assert len(printed.splitlines()) <= 30
    assert max(map(len, printed.replace(str(tmp_path), "runs").splitlines())) <= 80
    assert all(f" {row.name} " in printed for row in demo.ROWS)
    assert (tmp_path / "demo.png").read_bytes().startswith(b"\x89PNG")

    numbers = json.loads((tmp_path / "demo.json").read_text("utf-8"))
    alone, plain, allreduce, sparse, cpd = (numbers[row.name]["step_bytes"] for row in demo.ROWS)
    assert alone == 0
    assert plain == 2 * sum(parameter.numel() for parameter in demo_job.load_job()[0].parameters())
    assert 0 < cpd < sparse < allreduce < plain / 3
    decrease = {name: row["losses"]["0"] - row["losses"]["16"] for name, row in numbers.items()}
    assert min(decrease.values()) > 0
    for name in ("one host", "allreduce"):  # Only rounding and quantization set these apart from plain FSDP2.
        assert decrease[name] == pytest.approx(decrease[demo.PLAIN.name], rel=0.02)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_the_demo_downloads_its_model_into_an_empty_cache(tmp_path: Path) -> None:
    """Downloads 18 MB. It needs a new process, because the Hub's client reads its variables on import."""
    code = "from decent_opt.recipes.support.demo_job import load_job; load_job()"
    environment = os.environ | {"HF_HUB_OFFLINE": "0", "HF_HUB_CACHE": str(tmp_path)}
    subprocess.run([sys.executable, "-c", code], env=environment, check=True)
    assert list(tmp_path.rglob("model.safetensors"))


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_a_failed_download_shows_its_cause_in_one_line(
    is_wrapped: bool, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    cause = OverflowError("timeout is\ntoo large")
    guess = OSError("Check your internet connection.")
    guess.__cause__ = cause
    loader = mock.Mock(side_effect=guess if is_wrapped else cause)
    monkeypatch.setattr(transformers.BertForMaskedLM, "from_pretrained", loader)
    with pytest.raises(SystemExit, match=r"^demo: Could not load 'google/.*OverflowError: timeout is too large\)?$"):
        demo.main([])
    assert not capfd.readouterr().err
