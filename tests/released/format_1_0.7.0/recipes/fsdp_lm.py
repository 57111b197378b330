"""Train a small language model with FSDP2, sharded inside each host and replicated across hosts.

    torchrun --nproc-per-node 4 -m decent_opt.recipes.fsdp_lm --algorithm allreduce --per-host 2 --output runs/fsdp

Each rank trains on its own shard of the text. The average of the replicas is evaluated and saved in the Hugging Face
format. Your own FSDP2 loop needs only the lines marked with (*).
"""

import math
import time
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from transformers import AutoModelForCausalLM, AutoTokenizer

from decent_opt import Decentralized, decentralize
from decent_opt.communication import ring_all_reduce_bytes
from decent_opt.errors import ConfigError
from decent_opt.recipes.api import (
    Corpus,
    Run,
    compressor_flag,
    device_of,
    flag,
    load_corpus,
    method_flag,
    name_of,
    new_model,
    one_first,
    options_of,
    parse,
    period_flag,
    pretrained,
    process_group,
    progress_bar,
    report,
    topology_flag,
    world,
)
from decent_opt.recipes.api import text_batch as batch


@dataclass(frozen=True)
class Settings:
    """The settings of a run, with one field per command line flag."""

    method: str | None = method_flag(None, hsdp="plain FSDP2 with hybrid sharding")
    per_host: int = flag(2, "ranks that shard one replica, usually the number of GPUs per host")
    period: int | None = period_flag()
    topology: str | None = topology_flag()
    compressor: str | None = compressor_flag()
    lr: float = flag(0.5, "learning rate, after a linear warm-up over 20%% of the steps")
    momentum: float = flag(0.9, "momentum of SGD")
    clip: float = flag(1.0, "maximum gradient norm; 0: no clipping")
    steps: int = flag(240, "optimizer steps")
    batch: int = flag(8, "sequences per rank and step")
    model: str = flag("", "folder or Hub name of a pretrained model; default: a small new GPT-2")
    layers: int = flag(2, "layers of the new GPT-2, with 4 heads")
    width: int = flag(96, "hidden size of a new model")
    context: int = flag(64, "sequence length in tokens")
    data: tuple[str, ...] = flag((), "files, patterns or NAME:SPLIT on the Hub; default: King James Bible", nargs="+")
    eval_every: int = flag(40, "steps between evaluations on a small sample; 0: only at the end")
    eval_tokens: int = flag(65536, "tokens in the final evaluation; earlier ones use 1/16 of them")
    device: str = flag("auto", "auto: CUDA device LOCAL_RANK if there is one", choices=["auto", "cpu", "cuda"])
    output: str = flag("", "output folder for the model, tokenizer, plot and metrics")


def train(settings: Settings, corpus: Corpus, progress: bool = True) -> Run:
    """Train the model. All ranks must call this."""
    rank, ranks = world()
    device = device_of(settings.device)
    if settings.per_host < 1 or ranks % settings.per_host:
        raise ConfigError(f"--per-host must divide the number of ranks, {ranks}, got {settings.per_host}.")
    replicas = ranks // settings.per_host
    mesh = init_device_mesh(device.type, (replicas, settings.per_host), mesh_dim_names=("replicate", "shard"))
    torch.manual_seed(0)
    if settings.model:
        model: Any = pretrained(AutoModelForCausalLM, settings.model, dtype=torch.float32)
    else:
        model = new_model("gpt2", settings.layers, settings.width, 4, settings.context, corpus.tokenizer)
    torch.manual_seed(rank)  # dropout differs between workers
    model.to(device).train()
    parameters = sum(p.numel() for p in model.parameters())
    # (*) Shard inside a host. The 2D mesh gives HSDP, which `decentralize` also accepts.
    shard_mesh = mesh if settings.method == "hsdp" else mesh["shard"]
    for block in [part for part in model.modules() if type(part).__name__ in model._no_split_modules]:
        fully_shard(block, mesh=shard_mesh)
    fully_shard(model, mesh=shard_mesh)
    optimizer = make_optimizer(settings, model, mesh)
    rise = max(1, settings.steps // 5)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(1.0, (step + 1) / rise))
    name = name_of(settings, optimizer)
    run = Run(f"FSDP2, {settings.per_host} ranks per replica", name, replicas, settings.steps, parameters)
    shard = corpus.shard(rank, ranks)
    sample = corpus.validation_windows(settings.context, settings.eval_tokens // 16, ranks)

    def sent(steps: int) -> int:
        """Return the bytes that this replica has sent to others, assuming equal shards."""
        if isinstance(optimizer, Decentralized):
            return optimizer.monitor.bytes_sent * settings.per_host
        return steps * ring_all_reduce_bytes(4 * parameters, replicas)  # a ring all-reduce of the gradients

    # (*) With SGD and cpd, the optimizer's method adapts the threshold to a local gradient's larger norm.
    clip_grad_norm_ = optimizer.clip_grad_norm_ if isinstance(optimizer, Decentralized) else nn.utils.clip_grad_norm_
    for step in progress_bar(range(settings.steps), desc=run.name, disable=not progress or rank > 0):
        if settings.eval_every and step % settings.eval_every == 0:
            with optimizer.averaged() if isinstance(optimizer, Decentralized) else nullcontext():  # (*)
                run.curve.append((step, evaluate(model, sample, device), sent(step)))
        began = time.perf_counter()
        ids = batch(shard, 0, rank, step, settings.batch, settings.context).to(device)
        model(input_ids=ids, labels=ids, use_cache=False).loss.backward()
        if settings.clip:
            clip_grad_norm_(model.parameters(), settings.clip)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        run.seconds += time.perf_counter() - began

    if isinstance(optimizer, Decentralized):
        run.distance = optimizer.consensus_distance()
        optimizer.consensus_()  # (*) from here on all replicas hold the same model
        run.rounds = optimizer.decent_round
    run.bytes_sent = run.bytes_after_warmup = sent(settings.steps)
    run.loss = evaluate(model, corpus.validation_windows(settings.context, settings.eval_tokens, ranks), device)
    run.curve.append((settings.steps, run.loss, run.bytes_sent))
    whole = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True, cpu_offload=True))
    if settings.output and rank == 0:
        model.save_pretrained(settings.output, state_dict=whole)
        corpus.tokenizer.save_pretrained(settings.output)
    if isinstance(optimizer, Decentralized):
        optimizer.close()
    return run


def make_optimizer(settings: Settings, model: nn.Module, mesh: DeviceMesh) -> torch.optim.Optimizer:
    """Create SGD with momentum, and wrap it unless the method is plain HSDP."""
    optimizer = torch.optim.SGD(model.parameters(), lr=settings.lr, momentum=settings.momentum)
    if settings.method == "hsdp":
        return optimizer
    return decentralize(model, optimizer, mesh=mesh, **options_of(settings))  # (*)


@torch.no_grad()
def evaluate(model: Any, windows: Tensor, device: torch.device) -> float:
    """Return the mean loss over the sequences. All ranks must call this with the same model."""
    rank, ranks = world()
    calls = math.ceil(len(windows) / (32 * ranks))  # equal on all ranks: FSDP2's forward pass is collective
    model.eval()
    total = torch.zeros((), dtype=torch.float64, device=device)
    for ids in windows[rank::ranks].to(device).tensor_split(calls):
        total += model(input_ids=ids, labels=ids, use_cache=False).loss * len(ids)
    model.train()
    dist.all_reduce(total)
    return float(total) / len(windows)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the recipe from a command line; see `--help`."""
    settings = parse(Settings, "fsdp_lm", "Train a small language model with FSDP2.", arguments)
    try:
        with process_group(device_of(settings.device)):
            if world()[1] == 1:
                raise ConfigError("The number of ranks must be at least 2, got 1. Start the recipe with torchrun.")
            with one_first():  # one worker per host trains the tokenizer
                tokenizer = pretrained(AutoTokenizer, settings.model) if settings.model else None
                corpus = load_corpus(settings.data, tokenizer=tokenizer)
            run = train(settings, corpus)
            if world()[0] == 0:
                report([run], settings.output)
    except ConfigError as error:
        raise SystemExit(f"fsdp_lm: {error}") from error


if __name__ == "__main__":
    main()
