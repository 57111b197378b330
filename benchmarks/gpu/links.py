"""The jobs that time `script.py` on shaped links."""

from __future__ import annotations

from pathlib import Path

from benchmarks.gpu.hosts import Job, options_of
from decent_opt.allreduce.sharded.fast_path import STRICT_STEPS

BATCHES = {"tiny": (2, 1, 16), "135M": (1, 8, 2048), "1B": (4, 2, 2048)}  # micro-batches, rows and length
_FAST_PATH = STRICT_STEPS + 2

# The engine, the method, Gbit/s, the steps of the warm-up and the timed steps, from the most important row.
# The slow rows get few steps, which hardly vary because the link sets their time.
SETTINGS = [
    ("alone", "plain", 0, 3, 6),
    ("ddp", "allreduce", 10, 3, 6),
    ("bf16-hook", "plain", 10, 2, 3),
    ("ddp", "sparse-8", 1, 6, 8),
    ("fsdp2", "allreduce", 10, _FAST_PATH, 4),
    ("fsdp2", "plain", 10, 1, 1),
    ("powersgd", "plain", 1, 4, 6),
    ("ddp", "allreduce", 1, 2, 2),
    ("ddp", "cpd", 1, 16, 16),
    ("zero3", "allreduce", 10, _FAST_PATH, 4),
    ("zero3", "plain", 10, 1, 1),
    ("ddp", "plain", 10, 2, 2),
    ("powersgd", "plain", 10, 4, 6),
    ("fsdp2", "sparse-8", 1, _FAST_PATH, 8),
    ("ddp", "sparse", 1, 66, 8),  # The preset sends an eighth from step 64 on, at the earliest.
]


def jobs(model: str, seed: int = 0, traces: Path | None = None) -> list[Job]:
    """Return a model's jobs. With `traces`, each writes a profile of one more step to that folder."""
    batch = BATCHES[model]
    result = []
    for engine, method, gbits, warmup, steps in SETTINGS:
        name = f"link:{model}:{engine}:{method}:{gbits}:seed{seed}"
        script = ["-m", "benchmarks.gpu.script", model, engine, "--batch", *map(str, batch)]
        script += [f"--warmup={warmup}", f"--steps={steps}", f"--seed={seed}"]
        if method == "cpd":
            script.append("--local-steps")
        if traces is not None:
            script.append(f"--trace={traces.resolve() / name.replace(':', '_')}.json.gz")
        options = options_of(method)
        if options and engine == "fsdp2":
            options["micro_batches"] = batch[0]
        result.append(Job(name, script, options, gbits=gbits))
    return result
