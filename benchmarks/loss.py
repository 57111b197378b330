"""Loss of the recipe causal_lm with SGD for each method. `decent-opt plan` takes its estimates for SGD from it.

    python -m benchmarks.loss                                             every method, one seed
    python -m benchmarks.loss --methods ddp averager:period=4 pd:period=4 --workers 8 --seeds 3

The recipe keeps its model, data and settings, and only the method is replaced. The loss is that of the replicas'
average on a sample of the test data. Each run appends a row to `benchmarks/results/loss.jsonl`, and runs that are there
are not repeated.
"""

from __future__ import annotations

import argparse
import json
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn

from benchmarks import jsonl
from benchmarks.methods import METHODS, Method, find
from benchmarks.recipe_defaults import as_under_torchrun
from decent_opt.recipes.support.workers import one_first
from decent_opt.testing import RankFailed, RankPool

RESULTS = jsonl.RESULTS / "loss.jsonl"
EVERY = 20  # steps between evaluations
SAMPLE = 16384  # tokens of the test data

Curve = list[tuple[int, float]]


@contextmanager
def average_of(model: nn.Module) -> Iterator[None]:
    """Replace the parameters by the workers' average inside the block. Collective."""
    own = [p.detach().clone() for p in model.parameters()]
    with torch.no_grad():
        for parameter in model.parameters():
            dist.all_reduce(parameter.div_(dist.get_world_size()))
        yield
        for parameter, value in zip(model.parameters(), own, strict=True):
            parameter.copy_(value)


class Replica(nn.Module):
    """A replacement for the recipe's DistributedDataParallel that leaves communication to the method."""

    def __init__(self, module: nn.Module, device_ids: None = None) -> None:
        super().__init__()
        self.module = module

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        return self.module(*args, **kwargs)

    def register_comm_hook(self, *_: Any) -> None:
        """Ignore the recipe's hook that counts bytes, because a method registers its own."""


def causal_lm(method: Method, seed: int, steps: int = 0, cache: Path | None = None, **changes: Any) -> Curve:
    """Train a new GPT-2 with the recipe's settings, overridden by `changes`, and return its loss curve."""
    from decent_opt.recipes import causal_lm as recipe

    def make_optimizer(settings: recipe.Settings, replica: Replica, _: Any) -> torch.optim.Optimizer:
        trained = method.make(replica.module, local(settings, replica))
        replica.module = trained.model
        return trained.optimizer

    def evaluate_average(model: nn.Module, windows: torch.Tensor) -> float:
        with average_of(model):
            return evaluate(model, windows)

    local = recipe.make_optimizer
    evaluate = recipe.evaluate
    settings = replace(recipe.Settings(), method="ddp", seed=seed, device="cpu", eval_every=EVERY, eval_sample=SAMPLE)
    settings = replace(settings, steps=steps or settings.steps)
    settings = recipe.suited(replace(settings, **changes))
    with one_first():  # trains the tokenizer for all, if it is not in the cache
        corpus = recipe.load_corpus(settings.data, settings.vocabulary, None, cache)
    with mock.patch.multiple(
        recipe, DistributedDataParallel=Replica, make_optimizer=make_optimizer, evaluate=evaluate_average
    ):
        result = recipe.train(settings, corpus, None)
    return [(step, loss) for step, loss, _ in result.curve]


def train(rank: int, method: str, seed: int, changes: jsonl.Row | None = None) -> Curve:
    """Train one worker. All workers return the same curve."""
    as_under_torchrun()
    return causal_lm(find(method), seed, **changes or {})


def measure(cells: Sequence[jsonl.Row], limit: float) -> None:
    """Run the missing cells and print all losses. A run that fails or takes over `limit` seconds is skipped."""
    with RankPool(timeout=limit) as pool:
        for cell in cells:
            if stored := [row for row in jsonl.read(RESULTS) if cell.items() <= row.items()]:
                print(json.dumps(cell | {"loss": round(stored[-1]["curve"][-1][1], 4)}), flush=True)
                continue
            began = time.monotonic()
            try:
                curve = pool.run(train, cell["workers"], (cell["method"], cell["seed"]))[0]
            except RankFailed as error:
                print(cell, "failed:", str(error).splitlines()[0], flush=True)
                continue
            took = round(time.monotonic() - began, 1)
            jsonl.append(RESULTS, cell | {"curve": [(step, round(loss, 5)) for step, loss in curve], "took": took})
            print(json.dumps(cell | {"loss": round(curve[-1][1], 4), "took": took}), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--methods", nargs="+", default=list(METHODS), metavar="NAME", help=f"of {', '.join(METHODS)}")
    parser.add_argument("--seeds", type=int, default=1, help="the number of seeds")
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--limit", type=float, default=900.0, help="seconds after which a run is given up")
    options = parser.parse_args()
    for name in options.methods:
        find(name)  # Report a wrong name now, not in an hour.
    measure(
        [
            {"method": method, "seed": seed, "workers": options.workers}
            for seed in range(options.seeds)
            for method in options.methods
        ],
        options.limit,
    )


if __name__ == "__main__":
    main()
