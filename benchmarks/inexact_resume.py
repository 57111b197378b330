"""Measure the loss that a sharded job pays for losing a host halfway, with the option `recovery`.

    python -m benchmarks.inexact_resume

The Trainer fine-tunes distilgpt2 from bf16 weights with ZeRO-3 and AdamW, on two emulated hosts with their own disks.
The job runs once without interruption. Then one disk is wiped, and the job resumes from the checkpoint in the middle.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from transformers import AutoTokenizer, GPT2LMHeadModel

from benchmarks import jsonl, torchrun
from benchmarks.cluster import Cluster, why_not
from benchmarks.markdown import markdown
from benchmarks.sft.rank import multiply, take_gpu_code_paths
from benchmarks.time_to_quality.data import NO_DROPOUT
from decent_opt.recipes.support.text import batch, load_corpus

RESULTS = jsonl.RESULTS / "inexact_resume.jsonl"
MODEL = "distilbert/distilgpt2"
HOSTS = 2
STEPS = 100
SEQUENCES = 2  # per host and step
CONTEXT = 64
HELD_OUT_TOKENS = 4096
TIME_LIMIT = 8 * 3600.0
RATES = (1e-6, 2e-5)


def load(seed: int) -> tuple[Any, Tensor, Tensor]:
    """Return the model, the batches (hosts, steps, sequences, context) and the held-out windows."""
    torch.manual_seed(seed)
    corpus = load_corpus(tokenizer=AutoTokenizer.from_pretrained(MODEL))
    model = GPT2LMHeadModel.from_pretrained(MODEL, use_cache=False, **NO_DROPOUT).train()
    windows = corpus.validation_windows(CONTEXT, HELD_OUT_TOKENS, HOSTS)
    drawn = [
        batch(corpus.shard(host, HOSTS), seed, host, step, SEQUENCES, CONTEXT)
        for host in range(HOSTS)
        for step in range(STEPS)
    ]
    batches = torch.stack(drawn).unflatten(0, (HOSTS, STEPS))
    # Keeping only the tokens that occur halves the cost of distilgpt2.
    used = torch.cat([batches.flatten(), windows.flatten()]).unique()
    model.lm_head.weight.data = model.lm_head.weight.data[used]
    return model, torch.searchsorted(used, batches), torch.searchsorted(used, windows)


def run_rank(rate: float, seed: int, resumes: bool) -> None:
    """Train, and write the held-out loss at the start of this launch and at its end."""
    take_gpu_code_paths()
    from transformers import Trainer, TrainerCallback, TrainingArguments

    operators = torch.library.Library("aten", "IMPL")
    operators.impl("mm", multiply, "CPU")
    operators.impl("addmm", lambda bias, left, right: bias + multiply(left, right), "CPU")
    torch.set_flush_denormal(True)
    model, batches, windows = load(seed)
    model.config.vocab_size = len(model.lm_head.weight)
    losses = []

    class Evaluation(TrainerCallback):
        @torch.no_grad()
        def on_train_begin(self, *_: Any, **__: Any) -> None:
            ids = windows.chunk(HOSTS)[dist.get_rank()]
            loss = model(ids, labels=ids).loss
            dist.all_reduce(loss)
            losses.append(float(loss) / HOSTS)

        on_train_end = on_train_begin

    automatic = dict.fromkeys(["train_micro_batch_size_per_gpu", "gradient_clipping"], "auto")
    zero = {"stage": 3, "reduce_bucket_size": 10**7, "overlap_comm": False}
    arguments = TrainingArguments(
        "out",
        max_steps=STEPS,
        save_steps=STEPS // 2,
        warmup_steps=STEPS // 10,
        learning_rate=rate,
        per_device_train_batch_size=SEQUENCES,
        bf16=True,
        seed=seed,
        disable_tqdm=True,
        deepspeed={"zero_optimization": zero, "bf16": {"enabled": True}, **automatic},
    )
    data: Any = [{"input_ids": ids, "labels": ids} for ids in batches.flatten(0, 2)]
    trainer = Trainer(model.bfloat16(), arguments, train_dataset=data, callbacks=[Evaluation()])
    trainer.train(resume_from_checkpoint=f"out/checkpoint-{STEPS // 2}" if resumes else None)
    Path("losses.json").write_text(json.dumps(losses), "utf-8")
    dist.destroy_process_group()


def measure(rate: float, seed: int) -> dict[str, float]:
    """Return the held-out losses of the uninterrupted job and of the recovered one."""
    prefix = [*torchrun.LAUNCHER, "--config", '{"recovery": true}', "--"]
    load(seed)  # The emulated hosts cannot download.
    losses = []
    with tempfile.TemporaryDirectory() as folder, Cluster(HOSTS, name=f"do{os.getpid()}i") as cluster:
        disks = [Path(tempfile.mkdtemp(dir=folder)) for _ in range(HOSTS)]
        for launch in ("start", "resume"):
            program = ["-m", "benchmarks.inexact_resume", str(rate), str(seed), launch]
            hosts = [
                torchrun.start(cluster, i, disk, prefix, program, HF_HUB_OFFLINE="1") for i, disk in enumerate(disks)
            ]
            if not torchrun.succeed(hosts, TIME_LIMIT):
                raise SystemExit("inexact_resume: a job has failed; its output is above")
            losses += json.loads((disks[0] / "losses.json").read_text("utf-8"))
            shutil.rmtree(disks[1] / "out")
    return dict(zip(("start", "uninterrupted", "halfway", "recovered"), losses, strict=True))


def table(rows: list[jsonl.Row]) -> str:
    """Return the manual's table."""
    lines = []
    for row in sorted(rows, key=lambda row: (row["rate"], row["seed"])):
        gap = row["recovered"] - row["uninterrupted"]
        line = {"Learning rate": f"{row['rate']:g}", "Seed": str(row["seed"])}
        line |= {name.capitalize(): f"{row[name]:.4f}" for name in ("start", "halfway", "uninterrupted", "recovered")}
        line["Change of the loss"] = f"{gap / row['uninterrupted']:+.2%}"
        line["Share of the improvement"] = f"{gap / (row['start'] - row['uninterrupted']):+.1%}"
        lines.append(line)
    return markdown(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=1)
    for seed in range(parser.parse_args().seeds):
        for rate in RATES:
            cell = {"rate": rate, "seed": seed}
            if not jsonl.has(RESULTS, cell):
                if (reason := why_not()) is not None:
                    raise SystemExit(f"inexact_resume: {reason}")
                jsonl.append(RESULTS, cell | measure(rate, seed))
    print(table(jsonl.read(RESULTS)))


if __name__ == "__main__":
    if dist.is_torchelastic_launched():
        run_rank(float(sys.argv[1]), int(sys.argv[2]), resumes=sys.argv[3] == "resume")
    else:
        main()
