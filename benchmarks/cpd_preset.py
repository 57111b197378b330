"""Compare candidates for the preset of `cpd`, and the loss of its compressed average with that of the exact one.

    python -m benchmarks.cpd_preset

A Llama with 2 layers of width 64 trains from scratch on the recipes' text, with 256 tokens per worker and step. The
workers are threads. Finished runs are skipped.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn

from benchmarks import jsonl
from benchmarks.jsonl import Row
from benchmarks.schedule import rate
from decent_opt import Decentralized
from decent_opt.recipes.support.models import new_model
from decent_opt.recipes.support.text import Corpus, load_corpus
from decent_opt.testing import run_ranks, seeded

RESULTS = jsonl.RESULTS / "cpd_preset.jsonl"
CONTEXT = 32
SEQUENCES = 8
FRAGMENTS = {"algorithm": "cpd-paper", "period": 8, "parts": 8, "topology": "auto"}
METHODS: dict[str, dict[str, Any]] = {
    "paper": {"algorithm": "cpd-paper", "order": "paper"},
    **{f"gamma {gamma}": FRAGMENTS | {"gamma": gamma} for gamma in (0.6, 0.8, 1.0)},
}


@cache
def corpus() -> Corpus:
    """Return the tokenized text."""
    return load_corpus(vocabulary=512)


def loss_of(model: nn.Module, windows: Tensor) -> Tensor:
    """Return the mean loss of predicting each window's next tokens."""
    return nn.functional.cross_entropy(model(windows[:, :-1]).logits.flatten(0, 1), windows[:, 1:].flatten())


@torch.no_grad()
def compare_averages(rank: int, model: nn.Module, optimizer: Decentralized) -> Row:
    """Return rank 0's validation losses, and the bits per parameter that it has sent for the compressed average."""
    windows = corpus().validation.unfold(0, CONTEXT + 1, CONTEXT + 1)[: 512 if rank == 0 else 1]
    row = {"replica": loss_of(model, windows).item()}
    with optimizer.averaged():
        row["exact"] = loss_of(model, windows).item()
    counts = optimizer.monitor.report._measurement
    before = counts.average_bytes
    with optimizer.local_worker.compressed(optimizer.averaged):
        row["compressed"] = loss_of(model, windows).item()
    row["bits"] = 8 * (counts.average_bytes - before) / sum(parameter.numel() for parameter in model.parameters())
    return {name: round(value, 5) for name, value in row.items()}


def train(rank: int, cell: Row) -> Row:
    """Train one worker, and compare the averages halfway and at the end."""
    with seeded(cell["seed"]):
        model = new_model("llama", 2, 64, 4, CONTEXT, corpus().tokenizer)
    base: torch.optim.Optimizer = torch.optim.AdamW(model.parameters(), 3e-3, fused=True)
    if cell["optimizer"] == "SGD":
        base = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    optimizer = Decentralized(base, model=model, report=False, **METHODS[cell["method"]])
    steps = cell["steps"]
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: rate(step, steps))
    windows = corpus().train.unfold(0, CONTEXT + 1, CONTEXT + 1)
    generator = torch.Generator().manual_seed(100 * cell["seed"] + rank)
    row = {}
    for step in range(1, steps + 1):
        loss_of(model, windows[torch.randint(len(windows), (SEQUENCES,), generator=generator)]).backward()
        optimizer.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        if step in (steps // 2, steps):
            row["end" if step == steps else "halfway"] = compare_averages(rank, model, optimizer)
    return row


def cells() -> Iterator[Row]:
    """Yield the runs."""
    candidates = ["gamma 0.8", "paper", "gamma 1.0", "gamma 0.6"]
    yield {"workers": 2, "optimizer": "AdamW", "method": "gamma 0.8", "steps": 2000, "seed": 0}
    for workers, methods in ((2, candidates), (4, candidates), (16, candidates[:2])):
        for optimizer in ("AdamW", "SGD"):
            for method in methods:
                yield {"workers": workers, "optimizer": optimizer, "method": method, "steps": 240, "seed": 0}


def main() -> None:
    """Measure the missing runs, and print all."""
    torch.set_num_threads(1)
    corpus()
    for cell in cells():
        if not jsonl.has(RESULTS, cell):
            jsonl.append(RESULTS, cell | run_ranks(train, cell["workers"], "loopback", (cell,), timeout=3600)[0])
        print(jsonl.find(jsonl.read(RESULTS), cell), flush=True)


if __name__ == "__main__":
    main()
