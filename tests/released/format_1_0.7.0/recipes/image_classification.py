"""Train or fine-tune a vision transformer to classify images, with Accelerate.

    torchrun --nproc-per-node 4 -m decent_opt.recipes.image_classification --algorithm allreduce --output runs/images
    accelerate launch --config_file configs/accelerate.yaml image_classification.py --algorithm allreduce

Each worker trains on its own shard. The average of the replicas is evaluated and saved for `from_pretrained`. Your own
Accelerate loop needs only the lines marked with (*).
"""

import time
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from accelerate import Accelerator
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from transformers import ViTImageProcessor

from decent_opt import DecentConfig, Decentralized, Monitor
from decent_opt.errors import ConfigError
from decent_opt.integrations.accelerate import averaged, decentralized, prepare
from decent_opt.optim import LocalAdamW
from decent_opt.recipes.api import (
    AllReduce,
    Labelled,
    Run,
    compressor_flag,
    count_of,
    counted_all_reduce,
    evaluate,
    flag,
    image_classifier,
    is_periodic,
    leave_together,
    load_images,
    method_flag,
    name_of,
    one_first,
    options_of,
    order_flag,
    parse,
    period_flag,
    progress_bar,
    report,
    shards_of,
    side_of,
    topology_flag,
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
        "fraction of steps with an exact all-reduce (default: 0.3 for pd and cpd-paper; else 0)",
        type=float,
    )
    lr: float = flag(1e-3, "peak learning rate")
    weight_decay: float = flag(0.01, "weight decay")
    clip: float = flag(1.0, "maximum gradient norm; 0: no clipping")
    steps: int = flag(2400, "optimizer steps")
    batch: int = flag(32, "images per worker and step")
    patch: int = flag(0, "patch size in pixels; 0: a quarter of the image size")
    layers: int = flag(4, "layers of a new model")
    width: int = flag(64, "hidden size of a new model")
    heads: int = flag(4, "attention heads of a new model")
    model: str = flag("", "folder or Hub name of a pretrained model; default: a small new ViT")
    data: str = flag("", "folder with {train,test}/CLASS/IMAGE, or a Hub name; default: Fashion-MNIST, else digits")
    side: int = flag(0, "resize images to this many pixels; 0: the size of --model, or no resizing")
    shards: int = flag(0, "number of data shards; 0: one per worker")
    seed: int = flag(0, "seed of the new model, of dropout and of the order of the data")
    eval_every: int = flag(200, "steps between evaluations on 512 test images; 0: only at the end")
    device: str = flag("auto", "auto: a GPU for each worker if there are any", choices=["auto", "cpu"])
    output: str = flag("", "output folder for the model, plot and metrics")


def train(settings: Settings, progress: bool = True) -> Run:
    """Train the model. All ranks must call this."""
    # Without cpu=True, each process would train alone on a machine without GPUs.
    accelerator = Accelerator(cpu=settings.device == "cpu" or not torch.cuda.is_available())
    rank, workers = accelerator.process_index, accelerator.num_processes
    with one_first():
        train_set, test_set = load_images(settings.data, settings.side or side_of(settings.model))
        torch.manual_seed(settings.seed)  # all workers initialize a new model identically
        model: Any = new_model(settings, train_set)
        model.config.pixel_range = train_set.pixel_range  # saved with the model, for `images.as_trained`
        train_set, test_set = (part.in_order(model.config.id2label.values()) for part in (train_set, test_set))
    shard = train_set.shard(rank, shards_of(settings.shards))
    torch.manual_seed(1000 * settings.seed + rank)  # dropout differs between workers
    model.train()

    wrapped = workers > 1 and settings.method != "ddp"
    optimizer: Any = make_optimizer(settings, model, wrapped)
    schedule = torch.optim.lr_scheduler.OneCycleLR(  # the schedule needs at least 10 steps
        optimizer, settings.lr, max(10, settings.steps), pct_start=0.2, cycle_momentum=False
    )
    if wrapped:
        config = None if isinstance(optimizer, Decentralized) else DecentConfig.load(**make_options(settings))
        replica, optimizer = prepare(accelerator, model, optimizer, config=config)  # (*)
        monitor = decentralized(optimizer).monitor
    else:
        replica, optimizer = accelerator.prepare(model, optimizer)
        monitor = Monitor()
    if isinstance(replica, DistributedDataParallel) and not wrapped:
        replica.register_comm_hook(AllReduce(monitor), counted_all_reduce)  # plain DDP, with its bytes counted
    name = name_of(settings, decentralized(optimizer) if wrapped else None)
    run = Run(f"{len(train_set.names)} classes", name, workers, settings.steps, count_of(model))
    run.warmup_steps = warmup_steps(settings) if wrapped else 0

    encoded = partial(on_device, accelerator=accelerator)
    bar = progress_bar(range(settings.steps), desc=run.name, disable=not progress or rank > 0)
    for step in bar:
        if settings.eval_every and step % settings.eval_every == 0:
            with averaged(optimizer) if wrapped else nullcontext():  # (*)
                loss, _ = evaluate(model, encoded, test_set[torch.arange(min(512, len(test_set)))], size=64)
            run.curve.append((step, loss, monitor.bytes_sent))
            bar.set_postfix_str(f"test loss {loss:.3f}")
        began = time.perf_counter()
        inputs = encoded(batch(shard, settings.seed, rank, step, settings.batch))
        accelerator.backward(replica(**inputs).loss)
        if settings.clip:
            accelerator.clip_grad_norm_(model.parameters(), settings.clip)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        run.seconds += time.perf_counter() - began

    if wrapped:
        run.distance = decentralized(optimizer).consensus_distance()
        decentralized(optimizer).consensus_()  # (*) from here on all workers hold the same model
        decentralized(optimizer).close()
    run.count(monitor.records)
    if accelerator.mixed_precision != "no":  # evaluate in full precision, as the saved model will be used
        model = accelerator.unwrap_model(replica, keep_fp32_wrapper=False)
    run.loss, run.accuracy = evaluate(model, encoded, test_set, size=64)
    run.curve.append((settings.steps, run.loss, monitor.bytes_sent))
    if settings.output and accelerator.is_main_process:
        model.save_pretrained(settings.output)
        if train_set.inputs.shape[1] == 3:  # transformers' pipeline supports only RGB images
            height, width = train_set.inputs.shape[2:]
            ViTImageProcessor(size={"height": height, "width": width}).save_pretrained(settings.output)
    return run


def make_optimizer(settings: Settings, model: nn.Module, gossips: bool) -> torch.optim.Optimizer:
    """Create AdamW, or `LocalAdamW` for pd and cpd-paper, which need a corrected second moment: docs/papers.md."""
    adamw: dict[str, Any] = {"lr": settings.lr, "weight_decay": settings.weight_decay}
    if not gossips or not is_periodic(settings):
        return torch.optim.AdamW(model.parameters(), **adamw)
    options = {"warmup_steps": 0, **make_options(settings)}
    if settings.method == "cpd-paper":  # with the correction, a few coordinates move too far for sign compression
        options["second_moment"] = "local"
    if settings.model:  # fine-tuning needs no correction, and outer momentum hurts it
        options |= {"second_moment": "local", "outer_momentum": 0.0}
    return LocalAdamW(model.parameters(), **adamw, **options)


def make_options(settings: Settings) -> dict[str, Any]:
    """Return the options of decent-opt that the flags ask for."""
    options = options_of(settings)
    if warmup := warmup_steps(settings):
        options["warmup_steps"] = warmup
    return options


def on_device(part: Labelled, accelerator: Accelerator) -> dict[str, Tensor]:
    """Return the normalized pixels and the labels on the model's device."""
    inputs = {"pixel_values": (part.inputs - 0.5) / 0.5, "labels": part.labels}
    return {name: tensor.to(accelerator.device) for name, tensor in inputs.items()}


def new_model(settings: Settings, data: Labelled) -> Any:
    """Create a new ViT, or load --model with a classifier for these classes."""
    sizes = {"layers": settings.layers, "width": settings.width, "heads": settings.heads, "patch": settings.patch}
    return image_classifier(settings.model, data.inputs.shape[1:], data.names, **sizes)


def warmup_steps(settings: Settings) -> int:
    """Return the number of initial steps with an exact all-reduce, which is at least 1 unless the fraction is 0."""
    default = 0.3 if is_periodic(settings) else 0.0
    fraction = default if settings.warmup is None else settings.warmup
    return max(round(fraction * settings.steps), int(fraction > 0))


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the recipe from a command line; see `--help`."""
    settings = parse(Settings, "image_classification", "Train a vision transformer to classify images.", arguments)
    try:
        with leave_together():
            run = train(settings)
            if world()[0] == 0:
                report([run], settings.output)
    except ConfigError as error:
        raise SystemExit(f"image_classification: {error}") from error


if __name__ == "__main__":
    main()
