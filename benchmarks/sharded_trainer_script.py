"""The Trainer script that `benchmarks/sharded_trainer.py` runs with and without the launcher. It is the same in both.

It trains the model in ./base on the bytes in ./text.bin, and rank 0 writes ./numbers.json.
"""

from __future__ import annotations

import argparse
import json
import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from accelerate import DistributedType, ParallelismConfig, PartialState
from transformers import AutoModelForCausalLM, Trainer, TrainerCallback, TrainingArguments

EVAL_ROWS = 256
# The ZeRO-3 config of the transformers documentation, without offloading.
ZERO3 = {
    "train_batch_size": "auto",
    "train_micro_batch_size_per_gpu": "auto",
    "gradient_accumulation_steps": "auto",
    "gradient_clipping": "auto",
    "zero_optimization": {
        "stage": 3,
        "reduce_bucket_size": "auto",
        "stage3_prefetch_bucket_size": "auto",
        "stage3_param_persistence_threshold": "auto",
        "stage3_gather_16bit_weights_on_model_save": True,
    },
}
SHARDINGS: dict[str, dict[str, Any]] = {
    "zero3": {"deepspeed": ZERO3},
    "fsdp2": {"fsdp": True, "fsdp_config": {"version": 2}},
    # Sharding inside each host without compression, which separates the two gains of one replica per host.
    "hsdp": {
        "fsdp": True,
        "fsdp_config": {"version": 2},
        "parallelism_config": ParallelismConfig(dp_replicate_size=2, dp_shard_size=2),
    },
}


class Clock(TrainerCallback):
    """Record the time, this process's CPU time and the bytes that this host has sent at the end of each step."""

    def __init__(self) -> None:
        self.times: list[float] = []
        self.processor: list[float] = []
        self.sent: list[int] = []

    def on_step_end(self, *args: Any, **kwargs: Any) -> None:
        self.times.append(time.perf_counter())
        self.processor.append(time.process_time())
        self.sent.append(int(Path("/sys/class/net/eth0/statistics/tx_bytes").read_text("utf-8")))


def per_step(counts: Sequence[float]) -> float:
    """Return the mean increase per step, without the first steps, in which ZeRO-3 records its order of parameters."""
    steady = counts[2:]
    return (steady[-1] - steady[0]) / (len(steady) - 1)


def shard_on_cpus(sharding: str) -> None:
    """Make Accelerate take the path that it takes on GPUs. On CPUs it would fall back to DDP."""
    os.environ.update(ACCELERATE_USE_CPU="false", ACCELERATE_TORCH_DEVICE="cpu", DS_ACCELERATOR="cpu")
    PartialState._prepare_backend = lambda *args, **kwargs: ("gloo", DistributedType.MULTI_GPU)
    if sharding == "zero3":
        import deepspeed

        deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # It would compile for minutes.


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sharding", choices=SHARDINGS)
    for name in ("steps", "tokens", "seed"):
        parser.add_argument(name, type=int)
    options = parser.parse_args()
    shard_on_cpus(options.sharding)
    arguments = TrainingArguments(
        output_dir="out",
        max_steps=options.steps,
        per_device_train_batch_size=1,
        per_device_eval_batch_size=EVAL_ROWS // 4,
        learning_rate=5e-4,
        warmup_steps=options.steps // 10,
        seed=options.seed,
        save_strategy="no",
        prediction_loss_only=True,
        report_to="none",
        disable_tqdm=True,
        dataloader_pin_memory=False,
        **SHARDINGS[options.sharding],
    )
    model = AutoModelForCausalLM.from_pretrained("base")
    text = list(Path("text.bin").read_bytes())
    pieces = [text[start : start + options.tokens] for start in range(0, len(text) - options.tokens, options.tokens)]
    rows = [{"input_ids": piece, "labels": piece} for piece in pieces]
    clock = Clock()
    trainer = Trainer(model, arguments, train_dataset=rows[EVAL_ROWS:], callbacks=[clock])
    trainer.train()
    loss = trainer.evaluate(rows[:EVAL_ROWS])["eval_loss"]
    if arguments.process_index == 0:
        numbers = {
            "seconds": per_step(clock.times),
            "processor": per_step(clock.processor),
            "bytes": round(per_step(clock.sent)),
            "bytes_before": clock.sent[0],
            "loss": loss,
        }
        Path("numbers.json").write_text(json.dumps(numbers), "utf-8")


if __name__ == "__main__":
    main()
