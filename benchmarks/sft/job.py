"""One fine-tuning job: its settings, the files and commands that a user would write for it, and its results."""

from __future__ import annotations

import json
import subprocess
import tempfile
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from statistics import mean
from typing import Any

import yaml

from benchmarks import jsonl, torchrun
from benchmarks.cluster import Cluster
from benchmarks.speed import cluster_of

HOSTS = 2
PLAIN = "plain"
DEFAULT = "4 bits"
SPARSE = "sparse"
HALF = "sparse, tau=0.5"
CONFIGS = {SPARSE: SPARSE, HALF: '{"algorithm": "sparse", "tau": 0.5}'}
FAST_MBIT = 1000
SLOW_MBIT = 100
EVAL_ROWS = 64
SECONDS_PER_STEP = 600  # after which a job is given up
# Like CUDA's caching allocator, glibc then reuses large blocks. Page faults would otherwise dominate a step.
MALLOC = f"glibc.malloc.mmap_max=0:glibc.malloc.trim_threshold={1 << 36}"


@dataclass(frozen=True)
class Job:
    """The settings of a run, which identify its stored row.

    Attributes:
        layout: "ZeRO-3", "FSDP2" or "HSDP".
        method: `PLAIN` to run without decent-opt, `DEFAULT`, `SPARSE` or `HALF`.
        lora_rank: 0 for full fine-tuning.
        tokens: The tokens of one rank's micro-batch.
        untimed_steps: The first steps, at `FAST_MBIT`. Two allocate the optimizer's state and record ZeRO-3's order
            of parameters.
        fast_steps: The timed steps that follow.
        slow_steps: The last steps, which are timed at `slow_mbit`.
        evaluates: Whether to measure the held-out loss before and after training.
    """

    layout: str
    method: str = PLAIN
    lora_rank: int = 0
    lr: float = 2e-5
    ranks_per_host: int = 2
    micro_batches: int = 4
    tokens: int = 32
    untimed_steps: int = 2
    fast_steps: int = 5
    slow_steps: int = 0
    slow_mbit: int = SLOW_MBIT
    evaluates: bool = False
    model: str = "HuggingFaceTB/SmolLM2-135M-Instruct"

    @property
    def steps(self) -> int:
        return self.untimed_steps + self.fast_steps + self.slow_steps


def measure(job: Job) -> jsonl.Row:
    """Run a job on new hosts, and return its results.

    Raises:
        SystemExit: If it fails or exceeds its time limit.
    """
    from decent_opt.native import build

    build.library()  # Each rank would otherwise compile the kernels.
    # No latency, because emulating it can take CPU time for every packet, which would penalize the baselines.
    with tempfile.TemporaryDirectory() as name, cluster_of(HOSTS, FAST_MBIT, has_latency=False) as cluster:
        folder = Path(name)
        about_model = write_model_and_data(job, folder)
        (folder / "sft.yaml").write_text(yaml.safe_dump(trl_config(job)), "utf-8")
        slowdown = {
            "after_step": job.untimed_steps + job.fast_steps,
            "cluster": asdict(replace(cluster, rate=job.slow_mbit * 10**6)),
        }
        (folder / "slowdown.json").write_text(json.dumps(slowdown), "utf-8")
        hosts = [_start(job, cluster, host, folder) for host in range(HOSTS)]
        limit = SECONDS_PER_STEP * job.steps
        if not torchrun.succeed(hosts, limit):
            raise SystemExit(f"sft: {job} has failed, or has taken longer than {limit} s")
        ranks = [json.loads((folder / f"rank{rank}.json").read_text("utf-8")) for rank in range(job.ranks_per_host)]
    return about_model | _summarize(job, ranks)


def write_model_and_data(job: Job, folder: Path) -> jsonl.Row:
    """Write what the hosts cannot download, and return the number of weights and their RMS."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    from decent_opt.recipes.support.text import batch, load_corpus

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
    if job.layout == "ZeRO-3":
        return config | {"deepspeed": _deepspeed_config()}
    return config | {"fsdp": True, "fsdp_config": {"version": 2}}


def _deepspeed_config() -> dict[str, Any]:
    """Return the ZeRO-3 config of the transformers documentation, without offloading."""
    zero = {
        "stage": 3,
        "reduce_bucket_size": "auto",
        "stage3_prefetch_bucket_size": "auto",
        "stage3_param_persistence_threshold": "auto",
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
        config = ["--config", CONFIGS[job.method]] if job.method in CONFIGS else []
        prefix += [*torchrun.LAUNCHER, *config, "--"]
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


def _summarize(job: Job, ranks: list[jsonl.Row]) -> jsonl.Row:
    """Combine the files of the first host's ranks. Traffic is that of the host, and memory that of rank 0."""
    first_timed = job.untimed_steps + 1
    first_slow = first_timed + job.fast_steps
    untimed = range(3, first_timed)
    fast = range(first_timed, first_slow)
    slow = range(first_slow, job.steps + 1)

    def per_step(rank: jsonl.Row, name: str, steps: range) -> list[float]:
        after_step = dict(enumerate(rank["counters"], start=1))
        return [round(after_step[step][name] - after_step[step - 1][name], 2) for step in steps]

    first = ranks[0]
    return {
        "untimed_seconds": per_step(first, "seconds", untimed),
        "seconds": per_step(first, "seconds", fast),
        "slow_seconds": per_step(first, "seconds", slow),
        "bytes": round(mean(per_step(first, "sent", fast))),
        "slow_bytes": per_step(first, "sent", slow),
        "ring_bytes": round(sum(mean(per_step(rank, "ring", fast)) for rank in ranks)),
        "weight_bytes": round(sum(mean(per_step(rank, "weights", fast)) for rank in ranks)),
        "is_strict": first["counters"][job.untimed_steps - 1]["is_strict"],
        "slices": [counters["slices"] for counters in first["counters"]],
        "losses": [round(loss, 4) for loss in first["losses"]],
        **{name: first[name] for name in ("eval_losses", "trained", "memory", "cache")},
    }
