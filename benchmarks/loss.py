"""Loss against steps by method, task, seed and number of workers, on processes of this machine.

    python -m benchmarks.loss                                             every method, causal_lm, one seed
    python -m benchmarks.loss --full                                      both tasks, three seeds
    python -m benchmarks.loss --methods averager:period=4,lr=0.3 ours:period=4 --tasks seq2seq --workers 8
    python -m benchmarks.loss --methods ddp ours --tasks gpt2_lora        a pretrained model with AdamW

The recipes train, with their own models, data and settings; only what they train with is the method's. Losses are of
the workers' average on one sample of the test data. A row a run goes to `benchmarks/results/loss.jsonl`; what is there
is not run again. Links do not matter here: what a step costs on them is speed.py's part.
"""

from __future__ import annotations

import argparse
import json
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from transformers import AutoTokenizer

from benchmarks import jsonl
from benchmarks.methods import METHODS, Method, find, installed
from benchmarks.recipe_defaults import as_under_torchrun
from decent_opt.recipes.models import pretrained
from decent_opt.recipes.workers import one_first
from decent_opt.testing import RankFailed, RankPool

RESULTS = jsonl.RESULTS / "loss.jsonl"
EVERY = 20  # steps between evaluations
SAMPLE = 16384  # tokens of the test data, for causal_lm; seq2seq takes all of its 256 lines

Curve = list[tuple[int, float]]


@contextmanager
def average_of(model: nn.Module) -> Iterator[None]:
    """Inside the block the model is the workers' average, after it each worker's own again; collective."""
    own = [p.detach().clone() for p in model.parameters()]
    with torch.no_grad():
        for parameter in model.parameters():
            dist.all_reduce(parameter.div_(dist.get_world_size()))
        yield
        for parameter, value in zip(model.parameters(), own, strict=True):
            parameter.copy_(value)


class Replica(nn.Module):
    """Stands where a recipe would have its DistributedDataParallel, and is run as the method wants it."""

    def __init__(self, module: nn.Module, device_ids: None = None) -> None:
        super().__init__()
        self.module = module

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        return self.module(*args, **kwargs)

    def register_comm_hook(self, *_: Any) -> None:
        """The recipe would count DDP's bytes; a method has hooks of its own."""


def causal_lm(method: Method, seed: int, steps: int = 0, cache: Path | None = None, **changes: Any) -> Curve:
    """A new GPT-2 on text; `changes` are of the recipe's settings."""
    from decent_opt.recipes import causal_lm as recipe

    def make_optimizer(settings: recipe.Settings, replica: Replica, _: Any) -> torch.optim.Optimizer:
        trained = method.make(replica.module, local(settings, replica))
        replica.module = trained.model
        return trained.optimizer

    def evaluate_average(model: nn.Module, windows: torch.Tensor) -> float:
        with average_of(model):
            return evaluate(model, windows)

    local, evaluate = recipe.make_optimizer, recipe.evaluate
    settings = replace(recipe.Settings(), method="ddp", seed=seed, device="cpu", eval_every=EVERY, eval_sample=SAMPLE)
    settings = replace(settings, steps=steps or settings.steps, lr=method.lr or settings.lr)
    settings = recipe.suited(replace(settings, **changes))
    with one_first():  # trains the tokenizer for all, if it is not in the cache
        tokenizer = pretrained(AutoTokenizer, settings.model) if settings.model else None
        corpus = recipe.load_corpus(settings.data, settings.vocabulary, tokenizer, cache)
    with mock.patch.multiple(
        recipe, DistributedDataParallel=Replica, make_optimizer=make_optimizer, evaluate=evaluate_average
    ):
        result = recipe.train(settings, corpus, None)
    return [(step, loss) for step, loss, _ in result.curve]


def seq2seq(method: Method, seed: int, steps: int = 0, **changes: Any) -> Curve:
    """A T5 that puts spaces into text, with the Trainer; `changes` are flags of the recipe."""
    from decent_opt.recipes import seq2seq as recipe
    from decent_opt.recipes.trainer_report import parse_flags

    class Trainer(recipe.Seq2SeqTrainer):
        """The Trainer, which leaves a model alone that it finds wrapped."""

        def _wrap_model(self, model: nn.Module, training: bool = True, dataloader: Any = None) -> nn.Module:
            if not training:
                return model
            trained = method.make(model, self.optimizer)
            self.optimizer = trained.optimizer
            return Replica(trained.model)

        def evaluate(self, *args: Any, **kwargs: Any) -> dict[str, float]:
            with average_of(self.model):
                return super().evaluate(*args, **kwargs)

    given = {"output_dir": "runs/loss", "eval_steps": EVERY, "disable_tqdm": True, "seed": seed}
    given |= ({"max_steps": steps} if steps else {}) | ({"learning_rate": method.lr} if method.lr else {}) | changes
    flags = ["--all_reduce", *(f"--{name}={value}" for name, value in given.items())]
    with mock.patch.object(recipe, "Seq2SeqTrainer", Trainer):
        run = recipe.train(*parse_flags("seq2seq", recipe.Settings, recipe.Arguments, flags))
    # The last step is evaluated twice: in the training and after it.
    return list({step: loss for step, loss, _ in run.curve}.items())


TASKS = {"causal_lm": causal_lm, "seq2seq": seq2seq}
# Fine-tuning by steps that CPUs can take, of 256 tokens a worker.
GPT2 = partial(
    causal_lm, model="openai-community/gpt2", steps=25, batch=4, eval_every=5, eval_sample=2048, eval_tokens=2048
)
PRETRAINED = {"gpt2": GPT2, "gpt2_lora": partial(GPT2, lora=8)}


def train(rank: int, task: str, method: str, seed: int, changes: jsonl.Row | None = None) -> Curve:
    """One rank's part of a run; the curve is the same on all."""
    as_under_torchrun()
    return (TASKS | PRETRAINED)[task](find(method), seed, **changes or {})


def measure(cells: Sequence[jsonl.Row], limit: float) -> None:
    """Run what is missing, and print all; a run that fails or takes longer than `limit` seconds is left out."""
    with RankPool(timeout=limit) as pool:
        for cell in cells:
            if stored := [row for row in jsonl.read(RESULTS) if cell.items() <= row.items()]:
                print(json.dumps(cell | {"loss": round(stored[-1]["curve"][-1][1], 4)}), flush=True)
                continue
            began = time.monotonic()
            try:
                curve = pool.run(train, cell["workers"], (cell["task"], cell["method"], cell["seed"]))[0]
            except RankFailed as error:
                print(cell, "failed:", str(error).splitlines()[0], flush=True)
                continue
            took = round(time.monotonic() - began, 1)
            jsonl.append(RESULTS, cell | {"curve": [(step, round(loss, 5)) for step, loss in curve], "took": took})
            print(json.dumps(cell | {"loss": round(curve[-1][1], 4), "took": took}), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--methods", nargs="+", default=list(METHODS), metavar="NAME", help=f"of {', '.join(METHODS)}")
    parser.add_argument("--tasks", nargs="+", choices=TASKS | PRETRAINED, default=["causal_lm"])
    parser.add_argument("--seeds", type=int, default=1, help="how many")
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--limit", type=float, default=900.0, help="seconds after which a run is given up")
    parser.add_argument("--full", action="store_true", help="all tasks, three seeds")
    options = parser.parse_args()
    if options.full:
        options.tasks, options.seeds = list(TASKS), 3
    for name in options.methods:
        find(name)  # a wrong name is told now, not in an hour
    methods = installed(options.methods)
    measure(
        [
            {"task": task, "method": method, "seed": seed, "workers": options.workers}
            for seed in range(options.seeds)
            for task in options.tasks
            for method in methods
        ],
        options.limit,
    )


if __name__ == "__main__":
    main()
