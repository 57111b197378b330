"""Fine-tune a pretrained encoder to classify texts, with DDP.

    torchrun --nproc-per-node 4 -m decent_opt.recipes.text_classification --algorithm allreduce --output runs/topics

Each worker trains on its own shard. The average of the replicas is evaluated and saved for `from_pretrained`. Your own
DDP loop needs only the lines marked with (*).
"""

import time
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from decent_opt import Decentralized, Monitor, decentralize
from decent_opt.errors import ConfigError
from decent_opt.recipes.api import (
    AllReduce,
    Labelled,
    Run,
    classifier,
    compressor_flag,
    count_of,
    counted_all_reduce,
    default_model,
    device_of,
    evaluate,
    flag,
    is_periodic,
    load_texts,
    method_flag,
    name_of,
    one_first,
    options_of,
    order_flag,
    parse,
    period_flag,
    pretrained,
    process_group,
    progress_bar,
    report,
    sequence_length,
    shards_of,
    topology_flag,
    with_padding,
    world,
)
from decent_opt.recipes.api import labelled_batch as batch


@dataclass(frozen=True)
class Settings:
    """The settings of a run, with one field per command line flag."""

    method: str | None = method_flag(None, ddp="plain DDP")
    period: int | None = period_flag()
    topology: str | None = topology_flag()
    compressor: str | None = compressor_flag()
    order: str | None = order_flag()
    warmup: float | None = flag(
        None,
        "fraction of steps with an exact all-reduce (default: 0.2 for pd and cpd-paper; else 0)",
        type=float,
    )
    lr: float = flag(2e-4, "peak learning rate")
    weight_decay: float = flag(0.01, "weight decay")
    clip: float = flag(1.0, "maximum gradient norm; 0: no clipping")
    steps: int = flag(240, "optimizer steps")
    batch: int = flag(8, "texts per worker and step")
    length: int = flag(0, "tokens to cut texts to; 0: none of --data, and R8 to 32")
    model: str = flag("", f"local folder or Hub name of an encoder; default: {default_model()}")
    data: str = flag("", "CSV, JSON, .xlsx or NAME:SPLIT on the Hub, with text and label; default: Reuters R8")
    test: str = flag("", "test data in the same format")
    shards: int = flag(0, "number of data shards; 0: one per worker")
    seed: int = flag(0, "seed of the classifier, of dropout and of the order of the data")
    eval_every: int = flag(60, "steps between evaluations on 256 test texts; 0: only at the end")
    device: str = flag("auto", "auto: CUDA device LOCAL_RANK if there is one", choices=["auto", "cpu", "cuda"])
    output: str = flag("", "output folder for the model, tokenizer, plot and metrics")
    map_columns: tuple[str, ...] = flag((), "your names for columns, as in text=review label=stars", nargs="+")


def train(settings: Settings, progress: bool = True) -> Run:
    """Train the model. All ranks must call this."""
    rank, workers = world()
    device = device_of(settings.device)
    with one_first():
        path = settings.model or default_model()
        tokenizer = pretrained(AutoTokenizer, path)
        train_set, test_set = load_texts(settings.data, settings.test, settings.map_columns)
        torch.manual_seed(settings.seed)  # all workers initialize the new classification head identically
        model = classifier(AutoModelForSequenceClassification, path, train_set.names)
        train_set, test_set = (part.in_order(model.config.id2label.values()) for part in (train_set, test_set))
        with_padding(tokenizer, model)
        length = sequence_length(settings, ("text", "label"), tokenizer, model, default=32)
    shard = train_set.shard(rank, shards_of(settings.shards))
    torch.manual_seed(1000 * settings.seed + rank)  # dropout differs between workers
    model.to(device).train()

    replica: nn.Module = (
        DistributedDataParallel(model, [device] if device.index is not None else None) if workers > 1 else model
    )
    optimizer = make_optimizer(settings, replica)  # (*)
    schedule = torch.optim.lr_scheduler.OneCycleLR(  # the schedule needs at least 10 steps
        optimizer, settings.lr, max(10, settings.steps), pct_start=0.2, cycle_momentum=False
    )
    monitor = optimizer.monitor if isinstance(optimizer, Decentralized) else Monitor()
    if isinstance(replica, DistributedDataParallel) and settings.method == "ddp":
        replica.register_comm_hook(AllReduce(monitor), counted_all_reduce)  # plain DDP, with its bytes counted
    name = name_of(settings, optimizer)
    run = Run(f"{len(train_set.names)} classes", name, workers, settings.steps, count_of(model))
    run.warmup_steps = warmup_steps(settings) if isinstance(optimizer, Decentralized) else 0

    def encoded(part: Labelled) -> dict[str, Tensor]:
        tokens = tokenizer(part.inputs, padding=True, truncation=True, max_length=length, return_tensors="pt")
        return {key: tensor.to(device) for key, tensor in {**tokens, "labels": part.labels}.items()}

    bar = progress_bar(range(settings.steps), desc=run.name, disable=not progress or rank > 0)
    for step in bar:
        if settings.eval_every and step % settings.eval_every == 0:
            with optimizer.averaged() if isinstance(optimizer, Decentralized) else nullcontext():  # (*)
                loss, _ = evaluate(model, encoded, test_set[torch.arange(min(256, len(test_set)))])
            run.curve.append((step, loss, monitor.bytes_sent))
            bar.set_postfix_str(f"test loss {loss:.3f}")
        began = time.perf_counter()
        replica(**encoded(batch(shard, settings.seed, rank, step, settings.batch))).loss.backward()
        if settings.clip:
            nn.utils.clip_grad_norm_(model.parameters(), settings.clip)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        run.seconds += time.perf_counter() - began

    if isinstance(optimizer, Decentralized):
        run.distance = optimizer.consensus_distance()
        optimizer.consensus_()  # (*) from here on all workers hold the same model
        optimizer.close()
    run.count(monitor.records)
    run.loss, run.accuracy = evaluate(model, encoded, test_set)
    run.curve.append((settings.steps, run.loss, monitor.bytes_sent))
    if settings.output and rank == 0:
        model.save_pretrained(settings.output)
        tokenizer.save_pretrained(settings.output)
    return run


def make_optimizer(settings: Settings, replica: nn.Module) -> torch.optim.Optimizer:
    """Create AdamW, and wrap it unless the method is plain DDP."""
    optimizer = torch.optim.AdamW(replica.parameters(), lr=settings.lr, weight_decay=settings.weight_decay)
    if settings.method == "ddp":
        return optimizer
    options = options_of(settings)
    if warmup := warmup_steps(settings):
        options["warmup_steps"] = warmup
    return decentralize(replica, optimizer, **options)


def warmup_steps(settings: Settings) -> int:
    """Return the number of initial steps with an exact all-reduce, which is at least 1 unless the fraction is 0."""
    default = 0.2 if is_periodic(settings) else 0.0
    fraction = default if settings.warmup is None else settings.warmup
    return max(round(fraction * settings.steps), int(fraction > 0))


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the recipe from a command line; see `--help`."""
    settings = parse(Settings, "text_classification", "Fine-tune an encoder to classify texts.", arguments)
    try:
        with process_group(device_of(settings.device)):
            run = train(settings)
            if world()[0] == 0:
                report([run], settings.output)
    except ConfigError as error:
        raise SystemExit(f"text_classification: {error}") from error


if __name__ == "__main__":
    main()
