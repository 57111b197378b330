"""The program of one host: an ordinary DDP or FSDP2 script that also reads its traffic.

It copies its weights during training and scores the copies afterward. Evaluating the live model would make the
launcher average the replicas, which would give the methods with local steps additional synchronizations.
"""

from __future__ import annotations

import copy
import json
import sys
import warnings
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import transformers
from torch import Tensor, nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor
from torch.nn import functional

from benchmarks.cluster import sent_by_this_host
from benchmarks.jsonl import Row
from benchmarks.methods import find
from benchmarks.schedule import rate
from benchmarks.sft.rank import multiply
from benchmarks.time_to_quality import data
from benchmarks.time_to_quality.plan import Run
from benchmarks.time_to_quality.protocol import EVALUATIONS, JOBS, Job

INITIAL_STEPS = 2  # They fill caches or are sent uncompressed, so they do not count as traffic per step.


def train(run: Run, model: nn.Module, batches: Tensor) -> tuple[Row, dict[int, list[Tensor]]]:
    """Train on this host's batches, and return the measurements and the local weights by optimizer step."""
    job = JOBS[run.job]
    parameters = model.num_parameters()
    uses_fsdp = job.is_sharded and run.settings.hook is None and not run.settings.is_alone

    if uses_fsdp:
        for module in (*model.bert.encoder.layer, model):
            fully_shard(module, mp_policy=MixedPrecisionPolicy(torch.bfloat16, reduce_dtype=torch.bfloat16))
    optimizer = torch.optim.AdamW(model.parameters(), run.lr, (run.beta1, 0.999), fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: rate(step, len(batches)))
    wrapped = model
    if not (uses_fsdp or run.settings.is_alone):
        wrapped = find(run.settings.hook or "ddp").make(model, optimizer).model

    snapshots = {}
    counters = [sent_by_this_host()]
    for step, examples in enumerate(batches[: run.steps], 1):
        with torch.autocast("cpu", torch.bfloat16, enabled=job.is_sharded and not uses_fsdp):
            loss = functional.cross_entropy(*data.predict(job, wrapped, examples))
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        if run.kind == "quality" and step % (len(batches) // EVALUATIONS) == 0:
            snapshots[step] = local_weights(model)
        counters.append(sent_by_this_host())
    dist.barrier()  # With local steps, the launcher averages the replicas here.
    snapshots[run.steps] = local_weights(model)

    sent = torch.tensor(counters[-1] - counters[INITIAL_STEPS])
    dist.all_reduce(sent)
    counted = run.hosts * (run.steps - INITIAL_STEPS) * run.settings.accumulate
    return {"parameters": parameters, "bits": round(8 * sent.item() / counted / parameters, 4)}, snapshots


@torch.no_grad()
def local_weights(model: nn.Module) -> list[Tensor]:
    """Copy this host's shards or replica, without communication."""
    return [(param.to_local() if isinstance(param, DTensor) else param).clone() for param in model.parameters()]


@torch.no_grad()
def load_weights(model: nn.Module, weights: list[Tensor]) -> None:
    """Load the mean of all hosts' replicas, or their joined shards, into an unwrapped model. Collective."""
    for param, local in zip(model.parameters(), weights, strict=True):
        parts = [torch.empty_like(local) for _ in range(dist.get_world_size())]
        dist.all_gather(parts, local)
        param.copy_(torch.stack(parts).mean(0) if local.shape == param.shape else torch.cat(parts))


@torch.no_grad()
def score(job: Job, model: nn.Module, examples: Tensor) -> Row:
    """Return the mean loss, and a classifier's accuracy. Each host evaluates a share of the examples."""
    totals = torch.zeros(3, dtype=torch.float64)
    for batch in examples[dist.get_rank() :: dist.get_world_size()].split(16):
        logits, targets = data.predict(job, model, batch)
        totals[0] += len(targets)
        totals[1] += functional.cross_entropy(logits, targets, reduction="sum")
        if job.classes:
            totals[2] += (logits.argmax(1) == targets).sum()
    dist.all_reduce(totals)
    loss, accuracy = (round(value, 5) for value in (totals[1:] / totals[0]).tolist())
    return {"loss": loss, "accuracy": accuracy} if job.classes else {"loss": loss}


def use_float32_kernels(model: transformers.PreTrainedModel) -> torch.library.Library:
    """Avoid the slow bf16 kernels of CPUs, for as long as the result is referenced. The inputs must have no padding."""

    def attend(_: nn.Module, query: Tensor, key: Tensor, value: Tensor, *args: Any, **more: Any) -> tuple[Tensor, None]:
        with torch.autocast("cpu", enabled=False):
            mixed = functional.scaled_dot_product_attention(query.float(), key.float(), value.float())
        return mixed.to(query.dtype).transpose(1, 2), None

    transformers.AttentionInterface.register("float32", attend)
    model.config._attn_implementation = "float32"
    operators = torch.library.Library("aten", "IMPL")
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch warns that a kernel is replaced.
        operators.impl("mm", multiply, "CPU")
        operators.impl("addmm", lambda bias, left, right: multiply(left, right).add_(bias), "CPU")
    return operators


def main(settings: str, data_file: str, output: str) -> None:
    """Do the run that `settings` (JSON) describes. Rank 0 writes the result."""
    run = Run(**json.loads(settings))
    job = JOBS[run.job]
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    torch.set_flush_denormal(True)  # Adam's moments of rare tokens decay to denormal numbers, which are slow.
    splits = torch.load(data_file)
    batches = data.batches_of(job, splits["train"], run.seed, run.hosts, run.settings.accumulate)
    model = data.model_of(job, splits["tokens"], run.seed)
    scored = copy.deepcopy(model).eval()
    _operators = use_float32_kernels(model) if job.is_sharded else None
    dist.init_process_group("gloo")
    dist.barrier()

    row, snapshots = train(run, model, batches[:, dist.get_rank()])
    row["validation"] = []
    for step, weights in snapshots.items():
        load_weights(scored, weights)
        row["validation"].append({"step": step} | score(job, scored, splits["validation"]))
    if run.kind == "quality":
        row["test"] = score(job, scored, splits["test"])
    if dist.get_rank() == 0:
        Path(output).write_text(json.dumps(row), "utf-8")
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
