"""The jobs that compare the loss of `fine_tune.py`, and their data."""

from __future__ import annotations

import random
from importlib.resources import files
from pathlib import Path

import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import AutoModelForCausalLM, LlamaConfig, LlamaForCausalLM
from transformers.utils import cached_file

from benchmarks.gpu.hosts import Job, options_of
from benchmarks.gpu.models import MODELS

PRETRAINED = "HuggingFaceTB/SmolLM2-135M-Instruct"
SIZES = {"tiny": (24, 8, 32), "135M": (200, 32, 1024)}  # steps, rows of a step and length
TEST_BATCHES = 8

# The engine, the method and the number of hosts, from the most important row.
SETTINGS = [
    ("one-process", "plain", 1),
    ("ddp", "allreduce", 2),
    ("ddp", "sparse-8", 2),
    ("half-batch", "plain", 1),
    ("powersgd", "plain", 2),
    ("ddp", "cpd-8", 2),
]


def jobs(size: str, folder: Path, seed: int = 0) -> list[Job]:
    """Return the jobs that fine-tune what `prepare` writes to `folder`."""
    steps, rows, _ = SIZES[size]
    result = []
    for engine, method, hosts in SETTINGS:
        script = ["-m", "benchmarks.gpu.fine_tune", str(folder), f"--steps={steps}"]
        script += [f"--rows={rows // 2 if engine == 'half-batch' else rows}", f"--seed={seed}"]
        if engine == "powersgd":
            script.append("--powersgd")
        if method.startswith("cpd"):
            script.append("--local-steps")
        result.append(Job(f"loss:{size}:{engine}:{method}:seed{seed}", script, options_of(method), hosts))
    return result


def prepare(size: str, pretrained: str, folder: Path) -> None:
    """Write the model and the tokens to a folder, because the emulated hosts cannot reach the Hub."""
    if size == "tiny":
        torch.manual_seed(0)
        model = LlamaForCausalLM(LlamaConfig(**MODELS["tiny"]._asdict()))
        tokenizer = _byte_tokenizer()
    else:
        model = AutoModelForCausalLM.from_pretrained(pretrained)
        tokenizer = Tokenizer.from_file(cached_file(pretrained, "tokenizer.json"))
    model.save_pretrained(folder)
    torch.save(_tokens(tokenizer, *SIZES[size]), folder / "tokens.pt")


def _tokens(tokenizer: Tokenizer, steps: int, rows: int, length: int) -> dict[str, torch.Tensor]:
    """Tokenize the Python sources of torch and two of its dependencies, since a GPU's machine may have no internet."""
    sources = [path for name in ("torch", "sympy", "networkx") for path in sorted(Path(str(files(name))).rglob("*.py"))]
    sources = [path for path in sources if 2_000 < path.stat().st_size < 60_000]  # The largest are generated.
    random.Random(0).shuffle(sources)

    def take(batches: int) -> torch.Tensor:
        tokens: list[int] = []
        while len(tokens) < batches * rows * length:
            texts = [sources.pop().read_text("utf-8") for _ in range(16)]
            tokens += (token for encoding in tokenizer.encode_batch_fast(texts) for token in encoding.ids)
        return torch.tensor(tokens[: batches * rows * length]).view(-1, length)

    return {"test": take(TEST_BATCHES), "train": take(steps)}


def _byte_tokenizer() -> Tokenizer:
    vocabulary = {character: index for index, character in enumerate(sorted(pre_tokenizers.ByteLevel.alphabet()))}
    tokenizer = Tokenizer(models.BPE(vocabulary, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel()
    return tokenizer
