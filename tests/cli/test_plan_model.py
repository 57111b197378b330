"""`decent-opt plan --model` reads a model's shape from its config.json alone."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from decent_opt.cli import app, plan_model
from decent_opt.cli.plan_model import read_shape
from decent_opt.errors import ConfigError

transformers = pytest.importorskip("transformers")

LLAMA_8B = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "hidden_size": 4096,
    "intermediate_size": 14336,
    "num_hidden_layers": 32,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "vocab_size": 128256,
    "tie_word_embeddings": False,
}


def folder_with(config: dict[str, Any], path: Path) -> str:
    (path / "config.json").write_text(json.dumps(config), "utf-8")
    return str(path)


def test_llama_8b_is_planned_from_its_configuration(tmp_path: Path) -> None:
    line = "--gpu h100 --tokens 1M --hosts 2 --gpus-per-host 8 --bandwidth 10gbit --json"
    command = ["plan", "--model", folder_with(LLAMA_8B, tmp_path), *line.split()]
    found = json.loads(CliRunner().invoke(app, command).stdout)
    assert found["job"]["parameters"] == 8_030_261_248
    assert found["job"]["embeddings"] == 2 * 128256 * 4096
    assert found["baseline"] == "HSDP"
    with_lora = json.loads(CliRunner().invoke(app, [*command, "--lora", "16"]).stdout)
    assert with_lora["job"]["adapters"] == 41_943_040  # PEFT's count with target_modules="all-linear"


def test_tied_weights_count_once(tmp_path: Path) -> None:
    shape = read_shape(folder_with({"model_type": "gpt2"}, tmp_path))
    assert (shape.parameters, shape.width, shape.layers, shape.vocabulary) == (124_439_808, 768, 12, 50257)
    assert shape.lora_per_rank == 12 * 16 * 768
    assert shape.embeddings == (50257 + 1024) * 768


def test_a_token_passes_through_only_some_experts(tmp_path: Path) -> None:
    shape = read_shape(folder_with({"model_type": "mixtral"}, tmp_path))
    assert (shape.parameters, shape.active) == pytest.approx((46.7e9, 12.9e9), rel=0.005)  # Mixtral 8x7B


def test_a_repositorys_code_is_never_run(tmp_path: Path) -> None:
    (tmp_path / "own.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w')", "utf-8")
    config = {"model_type": "own", "auto_map": {"AutoConfig": "own.Config", "AutoModel": "own.Model"}}
    with pytest.raises(ConfigError, match="needs code from its repository"):
        read_shape(folder_with(config, tmp_path))
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (None, "must be a folder with a config.json"),
        ("{", "could not be read"),
        ('{"model_type": "unheard-of"}', "the installed transformers does not know"),
        ('{"model_type": "llama", "hidden_size": "wide"}', "could not be read"),
    ],
)
def test_a_bad_folder_is_explained(text: str | None, message: str, tmp_path: Path) -> None:
    if text is not None:
        (tmp_path / "config.json").write_text(text, "utf-8")
    with pytest.raises(ConfigError, match=f"{message}.*--parameters"):
        read_shape(str(tmp_path))


@pytest.mark.parametrize(
    ("raised", "message"),
    [
        ("You are trying to access a gated repo.", "is gated"),
        ("a/b is not a local folder and is not a valid model identifier listed on", "is neither a folder nor a model"),
        ("We couldn't connect to 'https://huggingface.co' to load the files", "is not cached"),
    ],
)
def test_a_failed_download_is_explained(raised: str, message: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object, **__: object) -> None:
        raise OSError(raised)

    monkeypatch.setattr(transformers.AutoConfig, "from_pretrained", fail)
    with pytest.raises(ConfigError, match=f"--model 'a/b' {message}.*--parameters"):
        read_shape("a/b")


def test_missing_transformers_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plan_model, "find_spec", lambda name: None)
    with pytest.raises(ConfigError, match="pip install transformers"):
        read_shape("a/b")
