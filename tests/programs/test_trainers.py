"""LLaMA-Factory, ms-swift and TRL train with the sharding configurations that they ship, through their own commands."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from transformers import Qwen3Config, Qwen3ForCausalLM

from decent_opt.recipes.support.text import train_tokenizer
from decent_opt.testing import seeded
from tests.programs.two_hosts import HERE, STEPS, TIMEOUT, check_same_training, installed, train_both
from tests.recipes.sft_runs import ALPACA
from tests.recipes.toys import write_lines

pytestmark = [pytest.mark.long, pytest.mark.timeout(2 * TIMEOUT + 100)]

SHORT_RUN = {
    "output_dir": "out",
    "max_steps": STEPS,
    "logging_steps": 1,
    "learning_rate": "0.0001",
    "dataloader_num_workers": 0,
}
FLAGS = " ".join(f"--{name} {value}" for name, value in SHORT_RUN.items())
CHATML = (
    "{% for message in messages %}<|im_start|>{{ message.role }}\n{{ message.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)


def write_qwen(folder: Path) -> Path:
    """Save a tiny untrained model of the family that these programs use in their examples."""
    tokenizer = train_tokenizer(iter([json.dumps(ALPACA)]), 300)
    tokenizer.add_tokens(["<|im_start|>", "<|im_end|>"], special_tokens=True)
    tokenizer.eos_token = "<|im_end|>"
    tokenizer.chat_template = CHATML
    tokenizer.save_pretrained(folder)
    sizes = {"hidden_size": 128, "intermediate_size": 256, "num_hidden_layers": 2, "head_dim": 32}
    config = Qwen3Config(vocab_size=320, num_attention_heads=4, num_key_value_heads=2, **sizes)
    with seeded(0):
        Qwen3ForCausalLM(config).bfloat16().save_pretrained(folder)
    return folder


def check_same_export(base: Path, plain: Path, ours: Path) -> None:
    """Check that both runs have moved every exported matrix in the same direction, and equally far."""
    before = load_file(base / "model.safetensors")
    expected = load_file(plain / "model.safetensors")
    actual = load_file(ours / "model.safetensors")
    assert actual.keys() == expected.keys()
    for name, weight in before.items():
        if weight.ndim == 2:
            update = torch.dist(expected[name].float(), weight.float())
            error = torch.dist(actual[name].float(), expected[name].float())
            # One of four shards that was not updated would give a ratio of 0.5.
            assert error < 0.4 * update, name


def test_llama_factory_zero3(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    package = installed("llamafactory")
    source = package / "source"
    model = write_qwen(tmp_path / "model")
    monkeypatch.setenv("FORCE_TORCHRUN", "1")
    overrides = " ".join(f"{name}={value}" for name, value in SHORT_RUN.items())
    command = (
        f"llamafactory-cli train {source}/examples/train_full/qwen3_full_sft.yaml {overrides} "
        f"deepspeed={source}/examples/deepspeed/ds_z3_config.json dataset_dir={source}/data "
        f"model_name_or_path={model} max_samples=32 cutoff_len=64 preprocessing_num_workers=1"
    )
    plain, ours = train_both(tmp_path, command, [package, HERE / "without_audio"])
    check_same_training(plain, ours)
    check_same_export(model, plain.folder / "out", ours.folder / "out")


def test_ms_swift_zero2(tmp_path: Path) -> None:
    package = installed("swift")
    model = write_qwen(tmp_path / "model")
    data = write_lines(tmp_path / "chats.jsonl", ALPACA)
    command = (
        f"swift sft --deepspeed zero2 --tuner_type full --torch_dtype bfloat16 {FLAGS} --dataset {data} "
        f"--model {model} --model_type qwen3 --template qwen3_nothinking "
        "--gradient_accumulation_steps 2 --add_version false --report_to none "
        "--check_model false"  # It would ask ModelScope for a newer version of the model.
    )
    plain, ours = train_both(tmp_path, command, [package])
    check_same_training(plain, ours)
    export = f"out/checkpoint-{STEPS}"
    check_same_export(model, plain.folder / export, ours.folder / export)


@pytest.mark.parametrize("config", ["fsdp1", "fsdp2"])
def test_trl_dpo(tmp_path: Path, config: str) -> None:
    model = write_qwen(tmp_path / "model")
    data = tmp_path / "preferences"
    data.mkdir()
    rows = [
        {"prompt": f"{row['instruction']}\n", "chosen": row["output"], "rejected": row["instruction"]} for row in ALPACA
    ]
    write_lines(data / "train.jsonl", rows)
    command = (
        f"trl dpo --model_name_or_path {model} --dataset_name {data} {FLAGS} --per_device_train_batch_size 2 "
        f"--report_to none --accelerate_config {config} --num_machines $NNODES --machine_rank $NODE_RANK "
        "--num_processes $((NNODES * NPROC_PER_NODE)) --main_process_ip $MASTER_ADDR --main_process_port $MASTER_PORT "
        # With FSDP, TRL would spread each rank's reference model over all GPUs of the host.
        """--model_init_kwargs '{"device_map": null}'"""
    )
    plain, ours = train_both(tmp_path, command)
    check_same_training(plain, ours)
    check_same_export(model, plain.folder / "out", ours.folder / "out")
