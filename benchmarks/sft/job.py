"""One fine-tuning job: its settings, the files and commands that a user would write for it, and its results."""

from __future__ import annotations

import json
import subprocess
import tempfile
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from statistics import mean
from typing import Any

import yaml

from benchmarks import jsonl, torchrun
from benchmarks.cluster import Cluster
from benchmarks.speed import cluster_of

HOSTS = 2
PLAIN = "plain"
CONFIGS = {
    "lossless": "lossless",
    "4 bits": None,
    "2 bits": '{"bits": 2}',
    "one replica per host": '{"shard_group_size": "host"}',
}
EVAL_ROWS = 64
SECONDS_PER_STEP = 600  # after which a job is given up
# Like CUDA's caching allocator, glibc then reuses large blocks. Page faults would otherwise dominate a step.
MALLOC = f"glibc.malloc.mmap_max=0:glibc.malloc.trim_threshold={1 << 36}"


@dataclass(frozen=True)
class Job:
    """The settings of a run, which identify its stored row.

    Attributes:
        layout: "ZeRO-3", "ZeRO++ hpZ", "FSDP2" or "HSDP".
        method: `PLAIN` to run without decent-opt, or a key of `CONFIGS`.
        lora_rank: 0 for full fine-tuning.
        tokens: The tokens of one rank's micro-batch.
        evaluates: Whether to measure the held-out loss before and after training.
    """

    layout: str
    method: str = PLAIN
    mbit: int = 1000
    lora_rank: int = 0
    lr: float = 2e-5
    ranks_per_host: int = 2
    micro_batches: int = 4
    tokens: int = 32
    steps: int = 5
    evaluates: bool = False
    model: str = "HuggingFaceTB/SmolLM2-135M-Instruct"


def measure(job: Job) -> jsonl.Row:
    """Run a job on new hosts, and return its results.

    Raises:
        SystemExit: If it fails or exceeds its time limit.
    """
    from decent_opt.native import build

    build.library()  # Each rank would otherwise compile the kernels.
    # No latency, because emulating it can take CPU time for every packet, which would penalize the baselines.
    with tempfile.TemporaryDirectory() as name, cluster_of(HOSTS, job.mbit, has_latency=False) as cluster:
        folder = Path(name)
        about_model = write_model_and_data(job, folder)
        (folder / "sft.yaml").write_text(yaml.safe_dump(trl_config(job)), "utf-8")
        hosts = [_start(job, cluster, host, folder) for host in range(HOSTS)]
        limit = SECONDS_PER_STEP * job.steps
        if not torchrun.succeed(hosts, limit):
            raise SystemExit(f"sft: {job} has failed, or has taken longer than {limit} s")
        ranks = [json.loads((folder / f"rank{rank}.json").read_text("utf-8")) for rank in range(job.ranks_per_host)]
    return about_model | _summarize(ranks)


def write_model_and_data(job: Job, folder: Path) -> jsonl.Row:
    """Write what the hosts cannot download, and return the number of weights and their RMS."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    from decent_opt.recipes.text import batch, load_corpus

    model = AutoModelForCausalLM.from_pretrained(job.model, dtype="bfloat16")
    tokenizer = AutoTokenizer.from_pretrained(job.model)
    model.save_pretrained(folder / "base")
    tokenizer.save_pretrained(folder / "base")
    corpus = load_corpus(tokenizer=tokenizer)
    train_rows = job.steps * job.micro_batches * HOSTS * job.ranks_per_host
    for name, ids, rows in (("train", corpus.train, train_rows), ("eval", corpus.validation, EVAL_ROWS)):
        windows = batch(ids, seed=0, worker=0, step=0, size=rows, context=job.tokens)
        (folder / f"{name}.json").write_text(json.dumps([{"input_ids": row} for row in windows.tolist()]), "utf-8")
    squares = sum(param.float().square().sum().item() for param in model.parameters())
    return {"parameters": model.num_parameters(), "weight_rms": (squares / model.num_parameters()) ** 0.5}


def trl_config(job: Job) -> dict[str, Any]:
    config: dict[str, Any] = {
        "model_name_or_path": "base",
        "dtype": "bfloat16",
        "bf16": True,
        "learning_rate": job.lr,
        "lr_scheduler_type": "constant",  # A decay would shrink the weights' differences.
        "max_steps": job.steps,
        "per_device_train_batch_size": 1,
        "gradient_accumulation_steps": job.micro_batches,
        "gradient_checkpointing": False,
        "output_dir": "out",
        "save_strategy": "no",
        "logging_steps": 1,
        "report_to": "none",
        "disable_tqdm": True,
        "dataloader_pin_memory": False,
    }
    if job.lora_rank:
        config |= {"use_peft": True, "lora_r": job.lora_rank, "lora_target_modules": ["all-linear"]}
    if job.evaluates:
        config |= {"eval_on_start": True, "eval_strategy": "steps", "eval_steps": job.steps}
    if job.layout.startswith("ZeRO"):
        return config | {"deepspeed": _deepspeed_config(job)}
    return config | {"fsdp": True, "fsdp_config": {"version": 2}}


def _deepspeed_config(job: Job) -> dict[str, Any]:
    """Return the ZeRO-3 config of the transformers documentation, without offloading."""
    zero = {
        "stage": 3,
        "reduce_bucket_size": "auto",
        "stage3_prefetch_bucket_size": "auto",
        "stage3_param_persistence_threshold": "auto",
        "zero_hpz_partition_size": job.ranks_per_host if job.layout == "ZeRO++ hpZ" else 1,
    }
    return {
        "train_batch_size": "auto",
        "train_micro_batch_size_per_gpu": "auto",
        "gradient_accumulation_steps": "auto",
        "gradient_clipping": "auto",
        "bf16": {"enabled": "auto"},
        "zero_optimization": zero,
    }


def _start(job: Job, cluster: Cluster, host: int, folder: Path) -> subprocess.Popen[bytes]:
    """Start a host's command. Only the launcher in front differs between the methods."""
    prefix = ["chrt", "--batch", "0"]  # gloo's threads would otherwise preempt the ranks, which share their cores.
    if job.method != PLAIN:
        options = ["--config", config] if (config := CONFIGS[job.method]) else []
        prefix += [*torchrun.LAUNCHER, *options, "--"]
    variables = {
        "GLIBC_TUNABLES": MALLOC,
        "HF_HOME": str(folder / f"cache{host}"),
        "HF_HUB_OFFLINE": "1",
        "PYTHONWARNINGS": "ignore::FutureWarning",  # torch would print one for each of DeepSpeed's collectives.
    }
    if job.layout == "HSDP":  # as `accelerate launch` would set them
        variables["ACCELERATE_USE_PARALLELISM_CONFIG"] = "true"
        variables["PARALLELISM_CONFIG_DP_REPLICATE_SIZE"] = str(HOSTS)
        variables["PARALLELISM_CONFIG_DP_SHARD_SIZE"] = str(job.ranks_per_host)
    arguments = [f"--nproc-per-node={job.ranks_per_host}", "-m", "benchmarks.sft.rank", "--config", "sft.yaml"]
    return torchrun.start(cluster, host, folder, prefix, arguments, **variables)


def _summarize(ranks: list[jsonl.Row]) -> jsonl.Row:
    """Combine the files of the first host's ranks. Traffic is that of the host, and memory that of rank 0."""

    def per_step(rank: jsonl.Row, name: str) -> list[float]:
        return [after[name] - before[name] for before, after in pairwise(rank["counters"])]

    first = ranks[0]
    return {
        "seconds": [round(seconds, 2) for seconds in per_step(first, "seconds")],
        "bytes": round(mean(per_step(first, "sent"))),
        "ring_bytes": round(sum(mean(per_step(rank, "ring")) for rank in ranks)),
        "weight_bytes": round(sum(mean(per_step(rank, "weights")) for rank in ranks)),
        "losses": [round(loss, 4) for loss in first["losses"]],
        **{name: first[name] for name in ("eval_losses", "startup_bytes", "trained", "memory", "cache")},
    }
