"""LLaMA-Factory and ms-swift train with their own ZeRO-3 JSON behind `decent-opt run`, on 2 hosts x 2 ranks.

The two programs pin versions of their own, so each needs its own virtual environment, with DeepSpeed and this package.
Their tests are skipped unless these variables are set:

    LLAMAFACTORY_VENV    the environment of LLaMA-Factory
    LLAMAFACTORY_SOURCE  its checkout or unpacked source distribution, which has the examples and their data
    SWIFT_VENV           the environment of ms-swift
"""

from __future__ import annotations

import json
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from transformers import Qwen3Config, Qwen3ForCausalLM

from decent_opt.recipes.text import cache_folder, train_tokenizer
from decent_opt.testing import seeded
from tests.recipes.launching import ROOT, free_port, run
from tests.recipes.sft_runs import ALPACA, last_log
from tests.recipes.toys import write_lines

pytestmark = [pytest.mark.long, pytest.mark.timeout(1000)]

CHATML = (
    "{% for message in messages %}<|im_start|>{{ message.role }}\n{{ message.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)


def path_in(variable: str) -> Path:
    if variable not in os.environ:
        pytest.skip(f"{variable} is not set")
    return Path(os.environ[variable]).resolve()


def write_qwen(folder: Path) -> Path:
    """Save a tiny untrained model of the family that both programs use in their examples."""
    tokenizer = train_tokenizer(iter([json.dumps(ALPACA)]), 300)
    tokenizer.add_tokens(["<|im_start|>", "<|im_end|>"], special_tokens=True)
    tokenizer.eos_token = "<|im_end|>"
    tokenizer.chat_template = CHATML
    tokenizer.save_pretrained(folder)
    sizes = {"hidden_size": 128, "intermediate_size": 256, "num_hidden_layers": 2, "head_dim": 32}
    config = Qwen3Config(vocab_size=320, num_attention_heads=4, num_key_value_heads=2, **sizes)
    with seeded(0):
        Qwen3ForCausalLM(config).save_pretrained(folder)
    return folder


def train_on_two_hosts(folder: Path, venv: Path, command: list[str]) -> None:
    """Run a command for both hosts over loopback, and check that the model stays sharded over all ranks."""
    python_path = os.pathsep.join([str(Path(__file__).with_name("without_gpus")), str(ROOT)])
    variables = [f"PATH={venv / 'bin'}{os.pathsep}{os.environ['PATH']}", f"PYTHONPATH={python_path}"]
    variables += [f"SHARD_RECORDS={folder}", "GLOO_SOCKET_IFNAME=lo", "USE_HF=1"]
    # Share the compiled kernels with other tests, but not the datasets.
    variables += [f"XDG_CACHE_HOME={cache_folder().parent}", f"HF_HOME={folder / 'hf'}"]
    variables += [f"MODELSCOPE_CACHE={folder / 'modelscope'}"]
    variables += ["NNODES=2", "NPROC_PER_NODE=2", "MASTER_ADDR=127.0.0.1", f"MASTER_PORT={free_port()}"]

    def start(host: int) -> str:
        return run(["env", *variables, f"NODE_RANK={host}", *command], folder, timeout=900)

    with ThreadPoolExecutor() as hosts:
        print(*hosts.map(start, range(2)))
    for rank in range(4):
        sizes = json.loads((folder / f"rank{rank}.json").read_text("utf-8"))
        assert sizes["local"] == sizes["whole"] // 4


def check_fine_tuned(base: Path, output: Path) -> None:
    """Every matrix has moved, but by less than the 0.02 with which it was drawn, so it was loaded intact."""
    before = load_file(base / "model.safetensors")
    after = load_file(output / "model.safetensors")
    assert before.keys() == after.keys()
    for name, weight in before.items():
        if weight.ndim == 2:
            change = (after[name].float() - weight.to(torch.bfloat16).float()).abs().max()
            assert 0 < change < 0.01, name
    history = json.loads((output / "trainer_state.json").read_text("utf-8"))["log_history"]
    losses = [entry["loss"] for entry in history if "loss" in entry]
    assert losses[-1] < losses[0] - 0.2
    # A ring sends at least 24 bits per parameter. We send 2.5 of gradients, and fewer than the 8 of raw weights.
    assert last_log(output, "decent/compression_ratio") > 24 / (2.5 + 8)


def test_llama_factory(tmp_path: Path) -> None:
    venv = path_in("LLAMAFACTORY_VENV")
    for name in ("examples", "data"):
        (tmp_path / name).symlink_to(path_in("LLAMAFACTORY_SOURCE") / name)
    model = write_qwen(tmp_path / "model")
    command = ["FORCE_TORCHRUN=1", "decent-opt", "run", "--"]
    command += ["llamafactory-cli", "train", "examples/train_full/qwen3_full_sft.yaml"]
    command += [f"model_name_or_path={model}", "output_dir=out", "max_steps=6", "logging_steps=1", "learning_rate=1e-3"]
    command += ["max_samples=32", "cutoff_len=64", "preprocessing_num_workers=1", "dataloader_num_workers=0"]
    train_on_two_hosts(tmp_path, venv, command)
    check_fine_tuned(model, tmp_path / "out")


def test_ms_swift(tmp_path: Path) -> None:
    venv = path_in("SWIFT_VENV")
    model = write_qwen(tmp_path / "model")
    command = ["decent-opt", "run", "--", "swift", "sft", "--deepspeed", "zero3", "--tuner_type", "full"]
    command += ["--model", str(model), "--model_type", "qwen3", "--template", "qwen3_nothinking"]
    command += ["--dataset", write_lines(tmp_path / "chats.jsonl", ALPACA), "--torch_dtype", "bfloat16"]
    command += ["--output_dir", "out", "--add_version", "false", "--max_steps", "6", "--logging_steps", "1"]
    command += ["--learning_rate", "1e-3", "--gradient_accumulation_steps", "2", "--dataloader_num_workers", "0"]
    train_on_two_hosts(tmp_path, venv, [*command, "--report_to", "none"])
    check_fine_tuned(model, tmp_path / "out" / "checkpoint-6")
