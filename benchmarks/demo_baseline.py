"""Tune the learning rate and momentum of the demo's plain rows, so that no method wins against an untuned baseline.

    python -m benchmarks.demo_baseline    print the best pair for each optimizer

The search is that of `time_to_quality`, with another seed than the demo's. Each run appends a row to
`benchmarks/results/demo_baseline.jsonl`, and stored runs are not repeated. Delete that file after you change the demo.
"""

from __future__ import annotations

from dataclasses import replace

from benchmarks import jsonl
from benchmarks.time_to_quality.protocol import TUNING_SEED, best_trial, untried
from decent_opt.recipes import demo
from decent_opt.testing import RankPool

RESULTS = jsonl.RESULTS / "demo_baseline.jsonl"
WORKERS = 4


def trials_of(optimizer: str) -> list[jsonl.Row]:
    """Return an optimizer's stored runs."""
    return [row for row in jsonl.read(RESULTS) if row["optimizer"] == optimizer]


def main() -> None:
    with RankPool(timeout=600, preload=[demo.__name__]) as pool:
        for plain in (demo.ADAMW, demo.SGD):
            while pairs := untried(plain.lr, trials_of(plain.optimizer)):
                lr, momentum = pairs[0]
                settings = replace(plain, lr=lr, momentum=momentum, steps=demo.STEPS, seed=TUNING_SEED, eval_every=0)
                loss = pool.run(demo.train_row, WORKERS, (settings, plain.optimizer))[0]["loss"]
                trial = {"optimizer": plain.optimizer, "lr": lr, "beta1": momentum}
                jsonl.append(RESULTS, trial | {"validation": [{"loss": round(loss, 5)}]})
            best = best_trial(trials_of(plain.optimizer))
            print(f"{plain.optimizer}: learning rate {best['lr']:g}, momentum {best['beta1']:g}")


if __name__ == "__main__":
    main()
