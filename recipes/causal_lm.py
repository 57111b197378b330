"""Train or fine-tune a causal language model with DDP.

    torchrun --nproc-per-node 4 -m decent_opt.recipes.causal_lm --algorithm allreduce --output runs/lm

Each worker trains on its own shard of the text. The average of the replicas is evaluated and saved in the Hugging Face
format. Your own DDP loop needs only the lines around `decentralize`.
"""

import math
import time
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from tqdm import tqdm
from transformers import AutoModelForCausalLM, AutoTokenizer

from decent_opt import Decentralized, JsonLines, Monitor, RoundRecord, decentralize
from decent_opt.errors import ConfigError
from decent_opt.integrations.ddp_blocks import BlockSparseState, block_sparse_hook
from decent_opt.optim import LocalAdamW
from decent_opt.recipes.api import (
    AllReduce,
    Corpus,
    Run,
    compressor_flag,
    count_of,
    counted_all_reduce,
    device_of,
    flag,
    is_periodic,
    load_corpus,
    method_flag,
    name_of,
    new_model,
    one_first,
    options_of,
    order_flag,
    parse,
    period_flag,
    pretrained,
    process_group,
    progress_bar,
    report,
    shards_of,
    topology_flag,
    with_adapters,
    world,
)
from decent_opt.recipes.api import text_batch as batch

# The learning rate of each optimizer for a new model, for a pretrained one, and for adapters on one.
RATES = {"sgd": (0.5, 0.05, 0.5), "adamw": (1e-3, 5e-5, 5e-4)}


@dataclass(frozen=True)
class Settings:
    """The settings of a run, with one field per command line flag."""

    method: str | None = method_flag(None, ddp="plain DDP")
    period: int | None = period_flag()
    topology: str | None = topology_flag()
    warmup_steps: int = flag(0, "initial steps with an exact all-reduce; 0: none, or 20%% to fine-tune with pd")
    outer_momentum: float = flag(0.0, "pd, cpd: momentum across syncs, from 0 to 1")
    compressor: str | None = compressor_flag()
    order: str | None = order_flag()
    gamma: float = flag(0.0, "cpd: consensus step size; 0: the method's default")
    tau: float = flag(0.0, "blocks, sparse: fraction of the gradient that is sent; 0: 1 / workers, auto for sparse")
    estimator: str = flag(
        "error_feedback", "blocks: the estimator", choices=["unbiased", "error_feedback", "control_variate"]
    )
    optimizer: str = flag("auto", "auto: adamw with --model and an --lr below 0.01, else sgd", choices=["auto", *RATES])
    momentum: float = flag(0.9, "momentum of SGD, or beta1 of AdamW")
    lr: float = flag(0.0, "peak learning rate; 0: a default for the optimizer and the model")
    weight_decay: float = flag(0.0, "weight decay")
    clip: float = flag(1.0, "maximum gradient norm; 0: no clipping")
    ramp: float = flag(0.2, "fraction of the steps for the learning rate's warm-up; cosine decay follows")
    steps: int = flag(240, "optimizer steps")
    batch: int = flag(8, "sequences per worker and step")
    context: int = flag(64, "sequence length in tokens")
    arch: str = flag("gpt2", "architecture of a new model", choices=["gpt2", "llama"])
    layers: int = flag(2, "layers of a new model")
    width: int = flag(96, "hidden size of a new model")
    heads: int = flag(4, "attention heads of a new model")
    vocabulary: int = flag(2048, "vocabulary size of a new model; its tokenizer is trained once and cached")
    model: str = flag("", "folder or Hub name of a pretrained model; default: a new one")
    data: tuple[str, ...] = flag((), "files, patterns or NAME:SPLIT on the Hub; default: King James Bible", nargs="+")
    shards: int = flag(0, "number of data shards; 0: one per worker")
    seed: int = flag(0, "seed of the new model and of the order of the data")
    eval_every: int = flag(20, "steps between evaluations on a small sample; 0: only at the end")
    eval_sample: int = flag(4096, "validation tokens in that sample")
    eval_tokens: int = flag(65536, "validation tokens at the end")
    device: str = flag("auto", "auto: CUDA device LOCAL_RANK if there is one", choices=["auto", "cpu", "cuda"])
    output: str = flag("", "output folder for the model, tokenizer, plot and metrics")
    log_dir: str = flag("", "folder for each rank's communication records, as JSON lines")
    lora: int = flag(0, "rank of LoRA adapters for --model; 0: train all weights")
    dtype: str = flag("float32", "dtype of the weights of --model", choices=["float32", "bfloat16"])


@dataclass
class Result:
    """The measurements of a run. Losses are those of the averaged model, and equal on all ranks."""

    parameters: int = 0
    loss: float = math.nan
    curve: list[tuple[int, float, int]] = field(default_factory=list)  # (step, loss, bytes sent by this worker)
    distance: float = 0.0  # between the workers, before the final average
    seconds: float = 0.0  # of training, without evaluation
    records: list[RoundRecord] = field(default_factory=list)
    step_seconds: list[float] = field(default_factory=list)
    method: str = ""

    def bytes_sent(self, after: int = 0) -> int:
        """Return the bytes that this worker sent for training after the given step."""
        return sum(sum(record.bytes_sent.values()) for record in self.records if record.step > after)


def suited(settings: Settings) -> Settings:
    """Fill in the optimizer, learning rate and warm-up that the user has not set."""
    optimizer, lr, warmup = settings.optimizer, settings.lr, settings.warmup_steps
    if optimizer == "auto":
        optimizer = "adamw" if settings.model and lr < 0.01 else "sgd"
    if not lr:
        new, pretrained, adapters = RATES[optimizer]
        lr = new if not settings.model else adapters if settings.lora else pretrained
    if not warmup and settings.model and optimizer == "adamw" and is_periodic(settings):
        warmup = settings.steps // 5
    return replace(settings, optimizer=optimizer, lr=lr, warmup_steps=warmup)


def train(settings: Settings, corpus: Corpus, progress: "str | tqdm[Any] | None" = "training") -> Result:
    """Train the model. All ranks must call this with the same arguments.

    `progress` is the title of rank 0's progress bar, a bar to continue, or None for no bar.
    """
    settings = suited(settings)
    rank, workers = world()
    device = device_of(settings.device)
    torch.manual_seed(settings.seed)
    if settings.model:
        model: Any = pretrained(AutoModelForCausalLM, settings.model, dtype=getattr(torch, settings.dtype))
        if settings.lora:
            model = with_adapters(model, settings.lora, "CAUSAL_LM", freeze_lora_a=False)
    else:
        sizes = {name: getattr(settings, name) for name in ("arch", "layers", "width", "heads", "context")}
        model = new_model(**sizes, tokenizer=corpus.tokenizer)
    torch.manual_seed(1000 * settings.seed + rank)  # dropout differs between workers
    model.to(device).train()
    sinks = [JsonLines(Path(settings.log_dir) / f"rounds.{rank}.jsonl")] if settings.log_dir else []

    replica: nn.Module = model
    if workers > 1:
        replica = DistributedDataParallel(model, device_ids=[device] if device.type == "cuda" else None)
    optimizer = make_optimizer(settings, replica, sinks)
    if isinstance(optimizer, Decentralized):
        monitor = optimizer.monitor
    elif settings.method == "blocks" and isinstance(replica, DistributedDataParallel):
        blocks: dict[str, Any] = {name: getattr(settings, name) for name in ("estimator", "warmup_steps", "seed")}
        state = BlockSparseState(settings.tau or None, model=replica, sinks=sinks, **blocks)
        replica.register_comm_hook(state, block_sparse_hook)
        monitor = state.monitor
    else:
        monitor = Monitor(sinks)
        if isinstance(replica, DistributedDataParallel):
            replica.register_comm_hook(AllReduce(monitor), counted_all_reduce)  # plain DDP, with its bytes counted
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: learning_rate(step, settings))

    shard = corpus.shard(rank, shards_of(settings.shards))
    sample = corpus.validation_windows(settings.context, settings.eval_sample, workers)
    result = Result(parameters=count_of(model))
    result.method = name_of(settings, optimizer)
    if isinstance(progress, tqdm):
        bar = progress
    else:
        bar = progress_bar(total=settings.steps, desc=progress, disable=progress is None or rank > 0)

    def note(step: int) -> None:
        with optimizer.averaged() if isinstance(optimizer, Decentralized) else nullcontext():
            loss = evaluate(model, sample)
        result.curve.append((step, loss, monitor.bytes_sent))
        bar.set_postfix_str(f"validation loss {loss:.3f}")

    # With SGD and cpd, the optimizer's method adapts the threshold to a local gradient's larger norm.
    clip_grad_norm_ = optimizer.clip_grad_norm_ if isinstance(optimizer, Decentralized) else nn.utils.clip_grad_norm_
    if settings.eval_every:
        note(0)
    for step in range(1, settings.steps + 1):
        began = time.perf_counter()
        ids = batch(shard, settings.seed, rank, step, settings.batch, settings.context).to(device)
        replica(input_ids=ids, labels=ids, use_cache=False).loss.backward()
        if settings.clip:
            clip_grad_norm_(model.parameters(), settings.clip)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        result.step_seconds.append(time.perf_counter() - began)
        bar.update()
        if settings.eval_every and step % settings.eval_every == 0:
            note(step)
    bar.close()
    result.seconds = sum(result.step_seconds)

    if isinstance(optimizer, Decentralized):
        result.distance = optimizer.consensus_distance()
        optimizer.consensus_()  # from here on all workers hold the same model
        optimizer.close()
    result.loss = evaluate(model, corpus.validation_windows(settings.context, settings.eval_tokens, workers))
    result.records = list(monitor.records)
    if settings.output and rank == 0:
        (model.merge_and_unload() if settings.lora else model).save_pretrained(settings.output)
        corpus.tokenizer.save_pretrained(settings.output)
    return result


def make_optimizer(settings: Settings, replica: nn.Module, sinks: Sequence[Any] = ()) -> torch.optim.Optimizer:
    """Create SGD or AdamW, and wrap it unless the method is plain DDP or a DDP hook."""
    parameters = [p for p in replica.parameters() if p.requires_grad]
    base = dict[str, Any](lr=settings.lr, weight_decay=settings.weight_decay)
    betas = (settings.momentum, 0.999)
    options = {"sinks": sinks, **options_of(settings)}
    if settings.method == "sparse" and settings.tau:
        options["tau"] = settings.tau
    if settings.warmup_steps or is_periodic(settings):
        options["warmup_steps"] = settings.warmup_steps
    if is_periodic(settings) and settings.optimizer == "adamw":
        # Gossip needs a corrected second moment, except for fine-tuning: docs/papers.md.
        options.setdefault("outer_momentum", 0.0)
        options |= {"second_moment": "local"} if settings.model else {}
        return decentralize(replica, LocalAdamW(parameters, betas=betas, **base, **options))
    local: torch.optim.Optimizer
    if settings.optimizer == "adamw":
        local = torch.optim.AdamW(parameters, betas=betas, **base)
    else:
        local = torch.optim.SGD(parameters, momentum=settings.momentum, **base)
    return local if settings.method in ("ddp", "blocks") else decentralize(replica, local, **options)


def learning_rate(step: int, settings: Settings) -> float:
    """Return the factor on the peak learning rate: a linear warm-up, then cosine decay to 0."""
    rise = max(1, round(settings.ramp * settings.steps))
    if step < rise:
        return (step + 1) / rise
    return 0.5 * (1 + math.cos(math.pi * (step - rise) / max(1, settings.steps - rise)))


@torch.no_grad()
def evaluate(model: nn.Module, windows: Tensor, size: int = 32) -> float:
    """Return the mean loss over the sequences. All ranks must call this with the same model."""
    rank, workers = world()
    device = next(model.parameters()).device
    total = torch.zeros(2, dtype=torch.float64, device=device)
    model.eval()
    for ids in windows[rank::workers].split(size):
        loss = model(input_ids=ids.to(device), labels=ids.to(device), use_cache=False).loss
        total += torch.tensor([float(loss) * len(ids), len(ids)], dtype=torch.float64, device=device)
    model.train()
    if workers > 1:
        dist.all_reduce(total)
    return float(total[0] / total[1])


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the recipe from a command line; see `--help`."""
    settings = suited(parse(Settings, "causal_lm", "Train a causal language model on several workers.", arguments))
    try:
        with process_group(device_of(settings.device)):
            with one_first():  # one worker per host trains the tokenizer
                tokenizer = pretrained(AutoTokenizer, settings.model) if settings.model else None
                corpus = load_corpus(settings.data, settings.vocabulary, tokenizer)
            result = train(settings, corpus)
            if world()[0] == 0:
                report([as_run(settings, result, world()[1])], settings.output)
    except ConfigError as error:
        raise SystemExit(f"causal_lm: {error}") from error


def as_run(settings: Settings, result: Result, workers: int) -> Run:
    """Convert a result for `report`."""
    name = f"blocks, {settings.estimator}" if settings.method == "blocks" else result.method or name_of(settings)
    run = Run(f"{settings.optimizer}", name, workers, settings.steps, result.parameters, loss=result.loss)
    run.curve, run.distance, run.seconds = result.curve, result.distance, result.seconds
    run.warmup_steps = settings.warmup_steps
    run.count(result.records)
    return run


if __name__ == "__main__":
    main()
