"""Tune the learning rate and beta1 of the demo's plain row, so that no method wins against an untuned baseline.

    python -m benchmarks.demo_baseline    print the best pair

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


def main() -> None:
    with RankPool(timeout=600, preload=[demo.__name__]) as pool:
        while pairs := untried(demo.ADAMW.lr, jsonl.read(RESULTS)):
            lr, beta1 = pairs[0]
            settings = replace(demo.ADAMW, lr=lr, momentum=beta1, steps=demo.STEPS, seed=TUNING_SEED, eval_every=0)
            loss = pool.run(demo.train_row, demo.HOSTS, (settings, "tuning"))[0]["loss"]
            jsonl.append(RESULTS, {"lr": lr, "beta1": beta1, "validation": [{"loss": round(loss, 5)}]})
    best = best_trial(jsonl.read(RESULTS))
    print(f"learning rate {best['lr']:g}, beta1 {best['beta1']:g}")


if __name__ == "__main__":
    main()
