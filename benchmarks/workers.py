"""Measure loss and traffic against the number of workers, by running the package on virtual workers on this machine.

    python -m benchmarks.workers --workers 4 8 --steps 400 --seeds 0 1 2    the quantized all-reduce and DDP
    python -m benchmarks.workers --options '{"algorithm": "pd"}'            options of `Decentralized`
    python -m benchmarks.workers --options allreduce:bits=2                 fewer bits
    python -m benchmarks.workers --model tiny --workers 4 16                the cheaper task of tiny_gpt.py
    python -m benchmarks.workers table

Each worker trains a small GPT (416 thousand parameters) on its own shard of the King James text, with 6 windows of 64
tokens per step and torch's AdamW (betas 0.9 and 0.999, cosine schedule), SGD or Muon. The loss is that of the workers'
average on 32768 held-out tokens. The bits count everything that a worker sends, per parameter and step.

DDP is emulated by one model that trains on the windows of all workers, which is equivalent up to rounding. Its bits are
those of a ring all-reduce in float32. Each run adds a row to `benchmarks/results/workers.jsonl` or
`workers_tiny.jsonl`, and runs that are already in the file are skipped.
"""

from __future__ import annotations

import argparse
import json
import statistics
import time
from collections import defaultdict
from pathlib import Path
from typing import Any, NamedTuple

import torch
from rich.console import Console
from rich.table import Table
from torch import Tensor, nn
from torch.nn import functional

from benchmarks import jsonl
from benchmarks.schedule import rate
from benchmarks.tiny_gpt import TinyTask
from decent_opt import Decentralized
from decent_opt.communication import connect
from decent_opt.exchange.allreduce import QuantizedAllReduce
from decent_opt.monitoring import Monitor
from decent_opt.recipes.support.text import batch, load_corpus
from decent_opt.testing import run_ranks, seeded

WIDTH, LAYERS, HEADS, CONTEXT, WINDOWS, TOKENS = 64, 3, 4, 64, 6, 32768
RATES = {"adamw": 0.003, "muon": 0.003, "sgd": 0.5}
DDP = "ddp"
ALLREDUCE = "allreduce:bits="


class Case(NamedTuple):
    """One run. `options` is either JSON for `Decentralized`, "ddp", or a string such as "allreduce:bits=4"."""

    options: str
    workers: int
    steps: int
    seed: int
    optimizer: str
    lr: float
    clip: float  # the maximum norm of the mean gradient; 0 disables clipping


class Block(nn.Module):
    """A pre-norm transformer block with attention and a feed-forward network."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second = nn.LayerNorm(WIDTH), nn.LayerNorm(WIDTH)
        self.qkv, self.out = nn.Linear(WIDTH, 3 * WIDTH, bias=False), nn.Linear(WIDTH, WIDTH, bias=False)
        self.up, self.down = nn.Linear(WIDTH, 4 * WIDTH), nn.Linear(4 * WIDTH, WIDTH)

    def forward(self, x: Tensor) -> Tensor:
        b, t, _ = x.shape
        q, k, v = self.qkv(self.first(x)).view(b, t, 3, HEADS, WIDTH // HEADS).permute(2, 0, 3, 1, 4)
        mixed = functional.scaled_dot_product_attention(q, k, v, is_causal=True).transpose(1, 2).reshape(b, t, WIDTH)
        x = x + self.out(mixed)
        return x + self.down(functional.gelu(self.up(self.second(x))))


class Model(nn.Module):
    """A GPT with little framework overhead. It takes token IDs of shape (windows, tokens) and returns the loss."""

    def __init__(self, words: int) -> None:
        super().__init__()
        self.words, self.places = nn.Embedding(words, WIDTH), nn.Embedding(CONTEXT, WIDTH)
        self.blocks = nn.Sequential(*(Block() for _ in range(LAYERS)))
        self.norm, self.head = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, words, bias=False)
        for module in self.modules():
            if isinstance(module, (nn.Linear, nn.Embedding)):
                nn.init.normal_(module.weight, std=0.04)

    def forward(self, ids: Tensor) -> Tensor:
        x = self.words(ids[:, :-1]) + self.places.weight[: ids.shape[1] - 1]
        logits = self.head(self.norm(self.blocks(x)))
        return functional.cross_entropy(logits.flatten(0, 1), ids[:, 1:].flatten())


class Task:
    """The model and the data of one run.

    Attributes:
        adam_lr, sgd_lr: The default peak learning rates. Muon takes Adam's.
        micro_batch: The number of windows that fit into the CPU cache.
        validation: The windows of held-out text.
    """

    results = jsonl.RESULTS / "workers.jsonl"
    adam_lr, sgd_lr = RATES["adamw"], RATES["sgd"]
    micro_batch = 4 * WINDOWS

    def __init__(self, workers: int, steps: int, seed: int) -> None:
        corpus = load_corpus()
        self._words, self._seed = len(corpus.tokenizer), seed
        self._shards = [corpus.shard(rank, workers) for rank in range(workers)]
        self.validation = corpus.validation_windows(CONTEXT, TOKENS)

    def model(self) -> nn.Module:
        """Return a new model, with the same weights in every call."""
        with seeded(self._seed):
            return Model(self._words)

    def batch(self, rank: int, step: int) -> Tensor:
        """Return a worker's windows in a step."""
        return batch(self._shards[rank], self._seed, rank, step, WINDOWS, CONTEXT)


TASKS: dict[str, type[Task | TinyTask]] = {"small": Task, "tiny": TinyTask}


def orthogonal(M: Tensor) -> Tensor:
    """Orthogonalize matrices with five Newton-Schulz steps, and scale them like AdamW's update (arXiv 2502.16982)."""
    if M.shape[1] > M.shape[2]:
        return orthogonal(M.mT).mT
    M = M / M.norm(dim=(1, 2), keepdim=True).clamp(min=1e-7)
    for _ in range(5):
        A = M @ M.mT
        M = 3.4445 * M + (2.0315 * A @ A - 4.775 * A) @ M
    return 0.2 * M.shape[2] ** 0.5 * M


class Muon(torch.optim.AdamW):
    """Muon for the matrices of the blocks, and AdamW for the other parameters.

    It follows `torch.optim.Muon(adjust_lr_fn="match_rms_adamw")`, but in float32: bfloat16 is very slow on many CPUs.
    """

    MOMENTUM = 0.95

    def __init__(self, model: nn.Module, lr: float) -> None:
        self.matrices = [p for p in model.blocks.parameters() if p.dim() == 2]
        self.momenta = [torch.zeros_like(p) for p in self.matrices]
        super().__init__(model.parameters(), lr=lr, fused=True)

    @torch.no_grad()
    def step(self) -> None:
        group = self.param_groups[0]
        for matrix, momentum in zip(self.matrices, self.momenta, strict=True):
            momentum.lerp_(matrix.grad, 1 - self.MOMENTUM)
            update = orthogonal(matrix.grad.lerp(momentum, self.MOMENTUM)[None])[0]
            matrix.mul_(1 - group["lr"] * group["weight_decay"]).sub_(update, alpha=group["lr"])
            matrix.grad = None  # so that AdamW skips it
        super().step()


def setup(
    case: Case, task: Task | TinyTask
) -> tuple[nn.Module, torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler]:
    """Create the model, optimizer and schedule, which are initially identical on all workers."""
    model = task.model()
    if case.optimizer == "muon":
        optimizer = Muon(model, case.lr)
    elif case.optimizer == "sgd":
        optimizer = torch.optim.SGD(model.parameters(), lr=case.lr, momentum=0.9, fused=True)
    else:
        optimizer = torch.optim.AdamW(model.parameters(), lr=case.lr, fused=True)
    return model, optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: rate(step, case.steps))


def ddp(case: Case, task: Task | TinyTask) -> dict[str, float]:
    """Train one model on the mean of all workers' gradients."""
    model, optimizer, schedule = setup(case, task)
    for step in range(case.steps):
        windows = torch.cat([task.batch(rank, step) for rank in range(case.workers)])
        for some in windows.split(task.micro_batch):
            (model(some) * len(some) / len(windows)).backward()
        if case.clip:
            nn.utils.clip_grad_norm_(model.parameters(), case.clip)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
    return {"loss": validation_loss(model, task), "bits": 2 * (1 - 1 / case.workers) * 32}


def work(rank: int, case: Case, task: Task | TinyTask) -> dict[str, float]:
    """Train one worker; rank 0 evaluates."""
    model, optimizer, schedule = setup(case, task)
    trainer = Decentralized(optimizer, model=model, **json.loads(case.options))
    for step in range(case.steps):
        model(task.batch(rank, step)).backward()
        if case.clip:
            trainer.clip_grad_norm_(model.parameters(), case.clip)
        trainer.step()
        optimizer.zero_grad()
        schedule.step()
    bits = sent_bits(trainer)
    trainer.consensus_()
    return {"loss": validation_loss(model, task) if rank == 0 else 0.0, "bits": bits / case.steps}


def work_quantized(rank: int, case: Case, task: Task | TinyTask) -> dict[str, float]:
    """Train one worker on gradients that the quantized all-reduce averages; rank 0 evaluates."""
    model, optimizer, schedule = setup(case, task)
    allreduce = QuantizedAllReduce(connect(), bits=int(case.options.removeprefix(ALLREDUCE)))
    for step in range(case.steps):
        model(task.batch(rank, step)).backward()
        allreduce.average_([p.grad for p in model.parameters()])
        allreduce.end_step()
        if case.clip:
            nn.utils.clip_grad_norm_(model.parameters(), case.clip)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
    bits = bits_per_parameter(allreduce.monitor, optimizer)
    return {"loss": validation_loss(model, task) if rank == 0 else 0.0, "bits": bits / case.steps}


@torch.no_grad()
def validation_loss(model: nn.Module, task: Task | TinyTask) -> float:
    """Return the mean loss on held-out text."""
    return sum(float(model(some)) * len(some) for some in task.validation.split(64)) / len(task.validation)


def sent_bits(optimizer: Decentralized) -> float:
    """Return the total bits per parameter that this worker has sent."""
    return bits_per_parameter(optimizer.monitor, optimizer)


def bits_per_parameter(monitor: Monitor, optimizer: torch.optim.Optimizer) -> float:
    """Return the bits that the monitor has counted, per parameter of the optimizer."""
    sent = sum(total.bytes_sent for total in monitor.totals.values())
    return 8 * sent / sum(p.numel() for group in optimizer.param_groups for p in group["params"])


def train(case: Case, kind: type[Task | TinyTask]) -> dict[str, float]:
    """Train a case, and return its loss and its bits per parameter and step."""
    task = kind(case.workers, case.steps, case.seed)
    if case.options == DDP:
        return ddp(case, task)
    function = work_quantized if case.options.startswith(ALLREDUCE) else work
    return run_ranks(function, case.workers, "loopback", (case, task), timeout=7200)[0]


def run(cases: list[Case], kind: type[Task | TinyTask]) -> None:
    """Run the cases that are not in the results file yet."""
    for case in cases:
        if jsonl.has(kind.results, case._asdict()):
            continue
        began = time.perf_counter()
        result = train(case, kind)
        row = {**case._asdict(), **result, "seconds": round(time.perf_counter() - began)}
        jsonl.append(kind.results, row)
        print(row, flush=True)


def table(results: Path) -> Table:
    """Return a table of each method's mean loss over the seeds, compared with DDP's runs with the same seeds."""
    losses, bits = defaultdict[tuple[Any, ...], dict[int, float]](dict), dict[tuple[Any, ...], float]()
    for row in jsonl.read(results):
        setting = tuple(row[name] for name in ("optimizer", "workers", "steps", "lr", "clip"))
        losses[setting, row["options"]][row["seed"]] = row["loss"]
        bits[setting, row["options"]] = row["bits"]
    shown = Table("optimizer", "workers", "steps", "lr", "clip", "options", "bits", "loss", "over DDP", "seeds")
    for (setting, options), found in sorted(losses.items()):
        reference = losses.get((setting, DDP), {})
        gaps = [100 * (loss / reference[seed] - 1) for seed, loss in found.items() if seed in reference]
        over = f"{statistics.mean(gaps):+.2f} %" if gaps and options != DDP else ""
        mean = f"{statistics.mean(found.values()):.4f}"
        shown.add_row(*map(str, setting), options, f"{bits[setting, options]:.3g}", mean, over, str(len(found)))
    return shown


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", nargs="?", choices=["run", "table"], default="run")
    parser.add_argument("--model", choices=list(TASKS), default="small")
    parser.add_argument("--workers", type=int, nargs="+", default=[4, 8])
    parser.add_argument("--steps", type=int, nargs="+", default=[400])
    parser.add_argument("--seeds", type=int, nargs="+", default=[0])
    parser.add_argument("--optimizer", choices=list(RATES), default="adamw")
    parser.add_argument("--lr", type=float, nargs="+", help="peak learning rates; the default depends on the model")
    parser.add_argument(
        "--clip", type=float, nargs="+", default=[1.0], help="maximum gradient norms; 0 disables clipping"
    )
    parser.add_argument(
        "--options",
        nargs="+",
        default=[f"{ALLREDUCE}4"],
        help=f"methods to compare: Decentralized's options as JSON, or {ALLREDUCE}4",
    )
    asked = parser.parse_args()
    kind = TASKS[asked.model]
    torch.set_flush_denormal(True)  # the moments of rare words decay to denormal numbers, which are slow
    if asked.what == "run":
        run(
            [
                Case(options, workers, steps, seed, asked.optimizer, lr, clip)
                for seed in asked.seeds
                for steps in asked.steps
                for workers in asked.workers
                for lr in asked.lr or [kind.sgd_lr if asked.optimizer == "sgd" else kind.adam_lr]
                for clip in asked.clip
                for options in [DDP, *asked.options]
            ],
            kind,
        )
    Console(width=160).print(table(kind.results))


if __name__ == "__main__":
    main()
