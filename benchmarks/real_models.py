"""Validation loss of language models of millions of parameters, trained by each method on processes of this machine.

    python -m benchmarks.real_models                                     both tasks: ddp, allreduce and onebit
    python -m benchmarks.real_models --tasks scratch --methods allreduce:bits=2 --seeds 0 1 2

Both tasks train on the King James Bible with AdamW, a 10 % warm-up, a cosine schedule and gradient clipping at 1.
Each worker has its own contiguous part of the text, and all methods see the same batches. The loss is measured on the
end of the text, which no worker trains on. Each run appends a row to `benchmarks/results/real_models.jsonl`, and runs
that are there are not repeated.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn import functional
from transformers import AutoTokenizer, GPT2Config, GPT2LMHeadModel

from benchmarks import jsonl
from benchmarks.methods import find
from benchmarks.workers import rate
from decent_opt import Decentralized
from decent_opt.recipes.support.text import Corpus, batch, load_corpus
from decent_opt.testing import run_ranks

RESULTS = jsonl.RESULTS / "real_models.jsonl"
METHODS = ("ddp", "allreduce", "onebit")
NO_DROPOUT = {"attn_pdrop": 0.0, "embd_pdrop": 0.0, "resid_pdrop": 0.0}  # so that only the method differs between runs
VOCABULARY = 2048  # of the tokenizer that is trained for a new model
TIME_LIMIT = 8 * 3600.0


@dataclass(frozen=True)
class Task:
    """A model and its training schedule.

    Attributes:
        pretrained: The model's name on the Hugging Face Hub, or None for a new GPT-2 of `width` and `layers`.
        sequences: The sequences per worker and step, of `context` tokens each.
    """

    workers: int
    steps: int
    lr: float
    sequences: int
    context: int
    eval_every: int
    eval_tokens: int
    pretrained: str | None = None
    width: int = 256
    layers: int = 6


TASKS = {
    "scratch": Task(workers=4, steps=1000, lr=1e-3, sequences=4, context=64, eval_every=50, eval_tokens=16384),
    "finetune": Task(
        workers=2,
        steps=200,
        lr=1e-4,
        sequences=2,
        context=64,
        eval_every=100,
        eval_tokens=8192,
        pretrained="distilbert/distilgpt2",
    ),
}


def corpus_of(task: Task) -> Corpus:
    """Return the text in the tokens of the task's model."""
    if task.pretrained:
        return load_corpus(tokenizer=AutoTokenizer.from_pretrained(task.pretrained))
    return load_corpus(vocabulary=VOCABULARY)


def model_of(task: Task, vocabulary: int) -> GPT2LMHeadModel:
    """Load or initialize the task's model."""
    if task.pretrained:
        return GPT2LMHeadModel.from_pretrained(task.pretrained, use_cache=False, **NO_DROPOUT).train()
    sizes = {"n_embd": task.width, "n_layer": task.layers, "n_head": 4, "n_positions": task.context}
    tokens = {"vocab_size": vocabulary, "bos_token_id": 0, "eos_token_id": 0}
    config = GPT2Config(**sizes, **tokens, **NO_DROPOUT, activation_function="gelu", use_cache=False)
    return GPT2LMHeadModel(config)


def load(task: Task, seed: int) -> tuple[GPT2LMHeadModel, Tensor, Tensor]:
    """Return the model, the batches (hosts, steps, sequences, context) and the validation windows."""
    torch.manual_seed(seed)
    corpus = corpus_of(task)
    model = model_of(task, len(corpus.tokenizer))
    windows = corpus.validation_windows(task.context, task.eval_tokens, task.workers)
    drawn = [
        batch(corpus.shard(host, task.workers), seed, host, step, task.sequences, task.context)
        for host in range(task.workers)
        for step in range(task.steps)
    ]
    batches = torch.stack(drawn).unflatten(0, (task.workers, task.steps))
    # Keeping only the tokens that occur halves the cost of distilgpt2.
    used = torch.cat([batches.flatten(), windows.flatten()]).unique()
    model.lm_head.weight.data = model.lm_head.weight.data[used]
    return model, torch.searchsorted(used, batches), torch.searchsorted(used, windows)


def loss_of(model: nn.Module, ids: Tensor) -> Tensor:
    """Return the mean next-token loss."""
    logits = model(ids[:, :-1]).logits
    return functional.cross_entropy(logits.flatten(0, 1), ids[:, 1:].flatten())


@torch.no_grad()
def validation_loss(model: nn.Module, optimizer: torch.optim.Optimizer, windows: Tensor) -> float:
    """Return the loss of the replicas' average. Each rank evaluates a share of the windows."""
    share = windows[dist.get_rank() :: dist.get_world_size()]
    with optimizer.averaged() if isinstance(optimizer, Decentralized) else nullcontext():
        total = torch.stack([loss_of(model, ids) * len(ids) for ids in share.split(4)]).sum()
    dist.all_reduce(total)
    return float(total) / len(windows)


def train(rank: int, task: Task, method: str, seed: int) -> jsonl.Row:
    """Train one worker, and return the number of parameters and the curve as (step, validation loss)."""
    torch.set_flush_denormal(True)  # Adam's moments of rare tokens decay to denormal numbers, which are slow.
    torch.manual_seed(seed)
    corpus = corpus_of(task)
    shard = corpus.shard(rank, task.workers)
    windows = corpus.validation_windows(task.context, task.eval_tokens, task.workers)
    model = model_of(task, len(corpus.tokenizer))
    base = torch.optim.AdamW(model.parameters(), lr=task.lr, fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(base, lambda step: rate(step, task.steps))
    trained = find(method).make(model, base)
    optimizer = trained.optimizer
    clip_grad_norm_ = getattr(optimizer, "clip_grad_norm_", nn.utils.clip_grad_norm_)

    curve = [(0, validation_loss(model, optimizer, windows))]
    for step in range(1, task.steps + 1):
        loss_of(trained.model, batch(shard, seed, rank, step, task.sequences, task.context)).backward()
        clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        if step % task.eval_every == 0 or step == task.steps:
            curve.append((step, validation_loss(model, optimizer, windows)))
            if rank == 0:
                print(f"{method}: step {step}, validation loss {curve[-1][1]:.4f}", flush=True)
    return {"parameters": model.num_parameters(), "curve": [(step, round(loss, 5)) for step, loss in curve]}


def measure(tasks: Sequence[str], methods: Sequence[str], seeds: Sequence[int], results: Path = RESULTS) -> None:
    """Run every combination that `results` does not have yet."""
    cells = [{"task": task, "method": method, "seed": seed} for seed in seeds for task in tasks for method in methods]
    for cell in cells:
        if jsonl.has(results, cell):
            continue
        task = TASKS[cell["task"]]
        corpus_of(task)  # Tokenize once, not on every rank.
        began = time.monotonic()
        numbers = run_ranks(train, task.workers, args=(task, cell["method"], cell["seed"]), timeout=TIME_LIMIT)[0]
        jsonl.append(results, cell | {"workers": task.workers, **numbers, "took": round(time.monotonic() - began)})


def table(rows: Sequence[jsonl.Row]) -> list[str]:
    """Return a Markdown table of the final losses, each compared with DDP's for the same task and seed."""
    ddp = {(row["task"], row["seed"]): row["curve"][-1][1] for row in rows if row["method"] == "ddp"}
    lines = ["| task | parameters | workers | steps | seed | method | final loss | vs. DDP |", "|---" * 8 + "|"]
    for row in sorted(rows, key=lambda row: (row["task"], row["seed"])):
        steps, loss = row["curve"][-1]
        reference = ddp.get((row["task"], row["seed"]))
        gap = f"{100 * (loss / reference - 1):+.2f} %" if reference and row["method"] != "ddp" else ""
        setting = f"{row['task']} | {row['parameters'] / 1e6:.1f}M | {row['workers']} | {steps} | {row['seed']}"
        lines.append(f"| {setting} | {row['method']} | {loss:.4f} | {gap} |")
    return lines


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--methods", nargs="+", default=METHODS, metavar="NAME", help="names from methods.py")
    parser.add_argument("--seeds", nargs="+", type=int, default=[0])
    parser.add_argument("--output", type=Path, default=RESULTS, help="with a new file, every run is repeated")
    options = parser.parse_args()
    for name in options.methods:
        find(name)  # Report a wrong name now, not in an hour.
    measure(options.tasks, options.methods, options.seeds, options.output)
    print(*table(jsonl.read(options.output)), sep="\n")


if __name__ == "__main__":
    main()
