"""Shrink a shipped job file. Only the sizes, the data and the attention kernel change."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
import trl
import yaml
from datasets import Dataset
from transformers import AutoConfig, AutoModelForCausalLM, Qwen2Tokenizer

from decent_opt.recipes.support.catalogue import RECIPES, copy
from decent_opt.testing import seeded
from tests.recipes.toys import NUMBERS, write_lines

JOBS = {Path(job.file).stem: job for recipe in RECIPES.values() for job in recipe.jobs}
STEPS = 25  # The fast path of sharded models begins after 20.
SAVED_STEP = 22
LAYERS = 2
MLP_SHAPE = (176, 64)  # No shard and no other parameter has this shape.
# The architecture, whether the embeddings are tied, and the chat template among TRL's copies.
MODELS = {
    "HuggingFaceTB/SmolLM2-135M-Instruct": ("llama", True, "qwen2_5"),  # Both use ChatML.
    "Qwen/Qwen3-1.7B": ("qwen3", True, "qwen3"),
    "Qwen/Qwen3-8B": ("qwen3", False, "qwen3"),
    "Qwen/Qwen2.5-72B-Instruct": ("qwen2", False, "qwen2_5"),
}
SPLITS = {"HuggingFaceH4/ultrachat_200k": "train_sft", "HuggingFaceH4/ultrafeedback_binarized": "train_prefs"}


def copy_small_job(name: str, folder: Path) -> dict[str, Any]:
    """Copy a job with its recipe, shrink it, and return its options. Local folders get the names of the Hub's."""
    copy(name.partition("_")[0], folder)
    file = folder / JOBS[name].file
    job = yaml.safe_load(file.read_text("utf-8"))
    write_model(job["model_name_or_path"], folder)
    for entry in job.get("datasets", []):
        write_dataset(entry["path"], folder)
    for data in job.get("data", []):
        write_lines(folder / data, [{"prompt": word, "completion": answer} for word, answer in NUMBERS.items()] * 8)
    job |= {"max_steps": STEPS, "save_steps": SAVED_STEP, "save_total_limit": 2, "logging_steps": 1, "warmup_steps": 1}
    job |= {"max_length": 48, "per_device_train_batch_size": 1, "ddp_timeout": 200}
    job["gradient_accumulation_steps"] = min(2, job.get("gradient_accumulation_steps", 1))
    if "dataset_num_proc" in job:
        job["dataset_num_proc"] = 2
    job["learning_rate"] = 3e-3  # A narrow model needs a higher rate to learn anything in these few steps.
    job["attn_implementation"] = "sdpa"
    if job.get("decent_opt", {}).get("algorithm") == "cpd":
        job["decent_opt"]["period"] = 8  # Only a fixed period resumes bit-exactly.
    if name.startswith("dpo"):
        # For the reference model, "auto" means 100,000 elements, so that none of these matrices would be sharded.
        config = folder / job["deepspeed"]
        config.write_text(config.read_text("utf-8").replace('threshold": "auto"', 'threshold": 640'), "utf-8")
    file.write_text(yaml.safe_dump(job), "utf-8")
    return job


def write_model(name: str, folder: Path) -> None:
    kind, is_tied, template_name = MODELS[name]
    template = (Path(trl.__file__).parent / "chat_templates" / f"{template_name}.jinja").read_text("utf-8")
    system = "system\nYou are Qwen, created by Alibaba Cloud. You are a helpful assistant."
    texts = [system, "user", "assistant", "\n\n", *NUMBERS, *NUMBERS.values()]
    tokenizer = Qwen2Tokenizer().train_new_from_iterator(texts, 400, show_progress=False)
    tokenizer.add_tokens(["<|im_start|>", "<think>", "</think>"])
    tokenizer.add_special_tokens({"eos_token": "<|im_end|>"})
    tokenizer.chat_template = template
    tokenizer.save_pretrained(folder / name)
    sizes = {"intermediate_size": MLP_SHAPE[0], "hidden_size": MLP_SHAPE[1], "num_hidden_layers": LAYERS}
    sizes |= {"vocab_size": 416, "num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 16}
    config = AutoConfig.for_model(kind, tie_word_embeddings=is_tied, eos_token_id=tokenizer.eos_token_id, **sizes)
    with seeded(0):
        AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16).save_pretrained(folder / name)


def write_dataset(name: str, folder: Path) -> None:
    """Write a split with the real dataset's name and columns. Its last row has an empty answer."""
    rows = []
    for prompt, answer in [*NUMBERS.items()] * 40 + [("one", "")]:
        row = {"prompt": prompt, "prompt_id": "0", "messages": chat(prompt, answer)}
        if SPLITS[name] == "train_prefs":
            row |= {"chosen": chat(prompt, answer), "rejected": chat(prompt, "user")}
        rows.append(row)
    Dataset.from_list(rows).to_parquet(folder / name / "data" / f"{SPLITS[name]}-00000-of-00001.parquet")


def chat(prompt: str, answer: str) -> list[dict[str, str]]:
    return [{"role": "user", "content": prompt}, {"role": "assistant", "content": answer}]
