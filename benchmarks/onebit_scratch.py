"""Train the job `scratch` of `time_to_quality` with `onebit`, with and without its two corrections of Adam.

    python -m benchmarks.onebit_scratch

The workers are threads, which divide the job's batch among them, so its plain runs are the baseline for any number of
workers. Finished runs are skipped.
"""

from __future__ import annotations

import copy

import torch
from torch import Tensor, nn

from benchmarks import jsonl
from benchmarks.schedule import rate
from benchmarks.time_to_quality import data, plan, protocol
from decent_opt import Decentralized
from decent_opt.testing import run_ranks

RESULTS = jsonl.RESULTS / "onebit_scratch.jsonl"
JOB = protocol.JOBS["scratch"]
RUNS = [(2, True, seed) for seed in protocol.SEEDS]
RUNS += [(workers, corrections, 0) for workers in (8, 16) for corrections in (True, False)]


def loss_of(model: nn.Module, examples: Tensor) -> Tensor:
    """Return the mean loss of predicting each example's next tokens."""
    return nn.functional.cross_entropy(*data.predict(JOB, model, examples))


def train(rank: int, initial: nn.Module, batches: Tensor, corrections: bool) -> nn.Module:
    """Train one worker with the plain run's tuned settings, and return the workers' average."""
    model = copy.deepcopy(initial)
    lr, beta1 = plan.tuned(jsonl.read(protocol.RESULTS), "scratch", "onebit")
    base = torch.optim.AdamW(model.parameters(), lr, (beta1, 0.999), fused=True)
    options = {} if corrections else {"averaged_moment": False, "momentum_pull": 0.0}
    optimizer = Decentralized(base, model=model, algorithm="onebit", report=False, **options)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: rate(step, JOB.steps))
    for examples in batches[:, rank]:
        loss_of(model, examples).backward()
        optimizer.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
    optimizer.consensus_()
    optimizer.close()
    return model


def main() -> None:
    """Measure the missing runs, and print all."""
    torch.set_num_threads(1)
    splits = data.prepare(JOB)
    for workers, corrections, seed in RUNS:
        cell = {"workers": workers, "corrections": corrections, "seed": seed}
        if not jsonl.has(RESULTS, cell):
            initial = data.model_of(JOB, splits["tokens"], seed)
            batches = data.batches_of(JOB, splits["train"], seed, JOB.hosts, 1).flatten(1, 2)
            arguments = (initial, batches.unflatten(1, (workers, -1)), corrections)
            model = run_ranks(train, workers, "loopback", arguments, timeout=3600)[0]
            with torch.no_grad():
                jsonl.append(RESULTS, cell | {"test_loss": round(loss_of(model, splits["test"]).item(), 4)})
        print(jsonl.find(jsonl.read(RESULTS), cell), flush=True)


if __name__ == "__main__":
    main()
