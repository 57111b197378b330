"""`decent-opt plan --model` reads a model's shape from its config.json alone."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from typer.testing import CliRunner

from decent_opt.cli import app
from decent_opt.cli.plan import model_shape
from decent_opt.cli.plan.model_shape import read_shape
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
    assert [row["fits"] for row in found["rows"] if row["method"] == "HSDP"] == [True]
    with_lora = json.loads(CliRunner().invoke(app, [*command, "--lora", "16"]).stdout)
    assert with_lora["job"]["adapters"] == 41_943_040  # PEFT's count with target_modules="all-linear"


def test_tied_weights_count_once(tmp_path: Path) -> None:
    shape = read_shape(folder_with({"model_type": "gpt2"}, tmp_path))
    assert (shape.parameters, shape.width, shape.layers, shape.vocabulary) == (124_439_808, 768, 12, 50257)
    assert shape.lora_per_rank == 12 * 16 * 768
    assert shape.embeddings == (50257 + 1024) * 768


QWEN3_30B = {
    "model_type": "qwen3_moe",
    "hidden_size": 2048,
    "num_hidden_layers": 48,
    "num_attention_heads": 32,
    "num_key_value_heads": 4,
    "head_dim": 128,
    "moe_intermediate_size": 768,
    "num_experts": 128,
    "num_experts_per_tok": 8,
    "vocab_size": 151936,
}
SMALL = {
    "hidden_size": 256,
    "intermediate_size": 512,
    "num_hidden_layers": 4,
    "num_attention_heads": 4,
    "num_key_value_heads": 4,
    "num_experts_per_tok": 2,
}
SMALL_EXPERT = 3 * 256 * 96
SHARED_EXPERTS = {"moe_intermediate_size": 96, "n_routed_experts": 16, "n_shared_experts": 2, "n_group": 2}

# A configuration, and its idle parameters: layers with experts x experts that a token skips x the size of one.
MODELS = {
    "dense": (LLAMA_8B, 0),
    "tied embeddings": (LLAMA_8B | {"num_hidden_layers": 2, "tie_word_embeddings": True}, 0),
    "Qwen3-30B-A3B": (QWEN3_30B, 48 * 120 * 3 * 2048 * 768),
    "Mixtral-8x7B": ({"model_type": "mixtral"}, 32 * 6 * 3 * 4096 * 14336),
    "gated shared expert": (
        {"model_type": "qwen2_moe", **SMALL, "moe_intermediate_size": 96, "num_experts": 16},
        4 * 14 * SMALL_EXPERT,
    ),
    "shared experts after a dense layer": (
        {"model_type": "deepseek_v3", **SMALL, **SHARED_EXPERTS, "first_k_dense_replace": 1, "topk_group": 1},
        3 * 14 * SMALL_EXPERT,
    ),
    "experts with biases": (
        {"model_type": "gpt_oss", **SMALL, "num_local_experts": 8},
        4 * 6 * (3 * 256 * 512 + 2 * 512 + 256),
    ),
    "granite": ({"model_type": "granitemoe", **SMALL, "num_local_experts": 8}, 4 * 6 * 3 * 256 * 512),
    "multimodal": (
        {
            "model_type": "qwen3_vl_moe",
            "architectures": ["Qwen3VLMoeForConditionalGeneration"],
            "text_config": {
                **SMALL,
                "moe_intermediate_size": 96,
                "num_experts": 16,
                "rope_scaling": {"rope_type": "default"},  # transformers 4 requires it.
            },
            "vision_config": {"depth": 2},
        },
        4 * 14 * SMALL_EXPERT,
    ),
}


@pytest.mark.parametrize("name", MODELS)
def test_the_counts_are_those_of_transformers_and_peft(name: str, tmp_path: Path) -> None:
    peft = pytest.importorskip("peft")
    settings, idle = MODELS[name]
    if settings["model_type"] not in transformers.CONFIG_MAPPING:
        pytest.skip("the installed transformers is older than this architecture")
    if settings is QWEN3_30B and transformers.__version__.startswith("4."):
        pytest.skip("PEFT takes minutes for 18,432 separate layers; QWEN3_ADAPTERS has their count")
    folder = folder_with(settings, tmp_path)
    auto = transformers.AutoModelForImageTextToText if "text_config" in settings else transformers.AutoModelForCausalLM
    with torch.device("meta"):
        model = auto.from_config(transformers.AutoConfig.from_pretrained(folder))
        parameters = model.num_parameters()
        lora = peft.LoraConfig(task_type="CAUSAL_LM", r=16, target_modules="all-linear")
        adapters, _ = peft.get_peft_model(model, lora).get_nb_trainable_parameters()
    shape = read_shape(folder, with_lora=True)
    assert (shape.parameters, shape.active, 16 * shape.lora_per_rank) == (parameters, parameters - idle, adapters)


# transformers 4 fuses no experts, so it has two adapters where the others have one of twice the rank.
QWEN3_ADAPTERS = 845_512_704 if transformers.__version__.startswith("4.") else 996_507_648


@pytest.mark.parametrize(("name", "adapters"), [("dense", 41_943_040), ("Qwen3-30B-A3B", QWEN3_ADAPTERS)])
def test_without_peft_the_adapters_follow_from_the_layers(
    name: str, adapters: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(model_shape, "find_spec", lambda package: None if package == "peft" else True)
    shape = read_shape(folder_with(MODELS[name][0], tmp_path), with_lora=True)
    assert 16 * shape.lora_per_rank == adapters


@pytest.mark.skipif(transformers.__version__.startswith("4."), reason="PEFT takes minutes for separate experts")
def test_the_adapters_of_experts_rule_out_ddp(tmp_path: Path) -> None:
    line = "--lora 16 --trainer --tokens 128K --gpu h100 --hosts 2 --gpus-per-host 8 --bandwidth 10gbit --json"
    found = json.loads(
        CliRunner().invoke(app, ["plan", "--model", folder_with(QWEN3_30B, tmp_path), *line.split()]).stdout
    )
    job = found["job"]
    assert (job["parameters"], job["active_parameters"]) == pytest.approx((30.5e9, 3.35e9), rel=0.002)
    assert job["step"] == pytest.approx(4 * job["active_parameters"] * 128e3 / (16 * 0.4 * 989e12))
    ddp = next(row for row in found["rows"] if row["method"] == "DDP")
    assert ddp["gpu_memory_bytes"] >= 2 * job["parameters"] + 20 * job["adapters"] + job["activations"]
    assert not ddp["fits"] and found["rows"][0]["layout"] != "replicated"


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
        ("We couldn't connect to 'https://huggingface.co' to load the files", "could not be read.*403 Forbidden"),
    ],
)
def test_a_failed_download_is_explained(raised: str, message: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object, **__: object) -> None:
        raise OSError(raised) from RuntimeError("403 Forbidden")

    monkeypatch.setattr(transformers.AutoConfig, "from_pretrained", fail)
    with pytest.raises(ConfigError, match=f"--model 'a/b' {message}.*--parameters"):
        read_shape("a/b")


def test_missing_transformers_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(model_shape, "find_spec", lambda name: None)
    with pytest.raises(ConfigError, match="pip install transformers"):
        read_shape("a/b")


def test_nested_settings_of_experts_are_found(tmp_path: Path) -> None:
    experts = {"ffn_hidden_size": 512, "moe_num_experts": 16, "moe_top_k": 4}
    attention = {"kv_n_heads": 4, "rope_theta": 1e4}
    config = {"model_type": "dbrx", "d_model": 256, "n_heads": 4, "n_layers": 2}
    shape = read_shape(folder_with(config | {"ffn_config": experts, "attn_config": attention}, tmp_path))
    assert shape.parameters - shape.active == 2 * 12 * 3 * 256 * 512


def test_adapters_are_marked_as_estimated_without_peft(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(model_shape, "find_spec", lambda name: None if name == "peft" else name)
    line = "--lora 16 --step 1 --hosts 2 --bandwidth 1gbit --explain"
    printed = CliRunner().invoke(app, ["plan", "--model", folder_with(LLAMA_8B, tmp_path), *line.split()]).output
    assert "The adapters' size is estimated" in " ".join(printed.split())
