"""Compare the size of a checkpoint, and the time to write it, with the plain Trainer's.

    python -m benchmarks.checkpoints --workers 2
    python -m benchmarks.checkpoints --layers 1 --width 64        a small model

The workers train a randomly initialized GPT-2 of distilgpt2's size (82 million parameters) on a few tokens, on CPUs
that share one disk, and save after the second step. The time is the duration of `_save_checkpoint` on rank 0, including
the averaging. Each kind of checkpoint adds a row to `benchmarks/results/checkpoints.jsonl`, and is skipped if it
already has one.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import Dataset

from benchmarks import jsonl
from decent_opt.testing import RankPool, seeded

RESULTS = jsonl.RESULTS / "checkpoints.jsonl"
WAYS: dict[str, str | None] = {"plain": None, "exact": "{}", "average": '{"exact_checkpoints": false}'}


class Tokens(Dataset[dict[str, torch.Tensor]]):
    """A dataset of sequences of eight consecutive token IDs."""

    def __len__(self) -> int:
        return 64

    def __getitem__(self, index: int) -> dict[str, torch.Tensor]:
        tokens = torch.arange(8) + index
        return {"input_ids": tokens, "labels": tokens}


def save(rank: int, folder: str, options: str | None, layers: int, width: int) -> float:
    """Train until the first checkpoint, and return the seconds that saving it takes."""
    from transformers import GPT2Config, GPT2LMHeadModel, Trainer

    from decent_opt.integrations.transformers import DecentTrainer, DecentTrainingArguments

    with seeded(0):
        model = GPT2LMHeadModel(GPT2Config(n_layer=layers, n_embd=width, n_head=width // 64))
    arguments = DecentTrainingArguments(
        output_dir=folder,
        decent_opt=options,
        use_cpu=True,
        max_steps=3,
        save_steps=2,
        per_device_train_batch_size=1,
        report_to=[],
        disable_tqdm=True,
        save_total_limit=1,
    )
    trainer: Any = (Trainer if options is None else DecentTrainer)(model, arguments, train_dataset=Tokens())
    write, seconds = trainer._save_checkpoint, list[float]()

    def timed(*args: Any, **kwargs: Any) -> None:
        began = time.perf_counter()
        write(*args, **kwargs)
        seconds.append(time.perf_counter() - began)
        trainer.control.should_training_stop = True

    trainer._save_checkpoint = timed
    trainer.train()
    return seconds[0]


def main() -> None:
    """Measure each kind of checkpoint and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--layers", type=int, default=6)
    parser.add_argument("--width", type=int, default=768)
    given = parser.parse_args()
    # Set the variables that torchrun would set. The pool creates the process group itself.
    os.environ.update(ACCELERATE_USE_CPU="true", LOCAL_WORLD_SIZE=str(given.workers), OMP_NUM_THREADS="1")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="29500")
    preload = ["torch._dynamo", "transformers.models.gpt2.modeling_gpt2", "transformers.trainer"]
    with RankPool(timeout=900, preload=preload) as pool:
        for way, options in WAYS.items():
            if jsonl.has(RESULTS, {**vars(given), "way": way}):
                continue
            with tempfile.TemporaryDirectory() as folder:
                seconds = pool.run(save, given.workers, (folder, options, given.layers, given.width))[0]
                megabytes = sum(file.stat().st_size for file in Path(folder).rglob("*") if file.is_file()) / 1e6
            row = {**vars(given), "way": way, "megabytes": round(megabytes, 1), "seconds": round(seconds, 1)}
            jsonl.append(RESULTS, row)
    for row in jsonl.read(RESULTS):
        if vars(given).items() <= row.items():
            print(row)


if __name__ == "__main__":
    main()
