"""The jobs of each study."""

from __future__ import annotations

from dataclasses import replace

from benchmarks import jsonl
from benchmarks.sft.job import DEFAULT, HALF, PLAIN, SPARSE, Job
from decent_opt.allreduce.sharded.fast_path import STRICT_STEPS

RESULTS = jsonl.RESULTS / "sft.jsonl"

# The strict steps begin when the first step has filled the cache, and the step after them plans its all-gathers.
_UNTIMED_STEPS = STRICT_STEPS + 2
_MAIN = [
    Job("ZeRO-3"),
    Job("ZeRO-3", DEFAULT, untimed_steps=_UNTIMED_STEPS),
    Job("FSDP2"),
    Job("HSDP"),
    Job("FSDP2", DEFAULT, untimed_steps=_UNTIMED_STEPS),
]
_SHORT = Job("FSDP2", ranks_per_host=1, micro_batches=1, tokens=64, fast_steps=1, slow_steps=37, evaluates=True)
STUDIES = {
    # A plain step at 100 Mbit/s takes minutes, and hardly varies.
    "headline": [replace(job, slow_steps=2 if job.method == PLAIN else 3) for job in _MAIN],
    "lora": [replace(job, lora_rank=16, lr=2e-4) for job in _MAIN],
    "loss": [
        Job("FSDP2", method, ranks_per_host=1, micro_batches=2, tokens=64, fast_steps=98, evaluates=True)
        for method in (PLAIN, DEFAULT)
    ],
    # The first job is the headline's. Only bytes and memory are compared, so the second may run on another machine.
    "sparse": [replace(_MAIN[-1], slow_steps=3), replace(_MAIN[-1], method=HALF)],
    "shares": [replace(_SHORT, method=method, slow_mbit=mbit) for mbit in (25, 100) for method in (SPARSE, HALF)],
}
