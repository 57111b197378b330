"""Train a small vision transformer to classify images, with Accelerate.

    torchrun --nproc-per-node 4 -m decent_opt.recipes.image_classification --output runs/images
    accelerate launch --config_file configs/accelerate.yaml -m decent_opt.recipes.image_classification

Each worker trains on its own shard. What is evaluated and saved is the workers' average; `from_pretrained` loads it.
Copy this file and change it: a loop with Accelerate needs the lines marked (*), and `LocalAdamW` for AdamW.
"""

import time
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any

import torch
from accelerate import Accelerator
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from tqdm import tqdm
from transformers import ViTImageProcessor

from decent_opt import Monitor
from decent_opt.errors import ConfigError
from decent_opt.integrations.accelerate import averaged, decentralized, prepare
from decent_opt.optim import LocalAdamW
from decent_opt.recipes.baseline import AllReduce, counted_all_reduce
from decent_opt.recipes.flags import flag, parse
from decent_opt.recipes.labelled import Labelled, batch, load_images
from decent_opt.recipes.models import image_classifier, side_of
from decent_opt.recipes.report import Run, report
from decent_opt.recipes.workers import leave_together, one_first, shards_of, world


@dataclass(frozen=True)
class Settings:
    """Everything that a run depends on; one field per command line flag."""

    method: str = flag(
        "pd", "pd: gossip of parameters; cpd: of compressed differences; ddp", choices=["pd", "cpd", "ddp"]
    )
    period: int = flag(8, "local steps between two rounds of gossip")
    topology: str = flag("ring", "who mixes with whom (ring, one-peer-exponential, hypercube, complete ...)")
    compressor: str = flag("sign", "cpd: what is done to the differences")
    order: str = flag(
        "fresh", "cpd: fresh waits for its messages; paper hides them behind local steps", choices=["fresh", "paper"]
    )
    warmup: float = flag(0.3, "share of the steps in which gradients are averaged as in DDP: AdamW needs some")
    lr: float = flag(1e-3, "peak learning rate")
    weight_decay: float = flag(0.01, "weight decay")
    clip: float = flag(1.0, "largest norm of the gradient; 0: no clipping")
    steps: int = flag(2400, "optimizer steps")
    batch: int = flag(32, "images per worker and step")
    patch: int = flag(0, "side of a patch, pixels; 0: a quarter of the image's")
    layers: int = flag(4, "layers of a new model")
    width: int = flag(64, "its hidden size")
    heads: int = flag(4, "its attention heads")
    model: str = flag("", "fine-tune this one instead: a local folder or a hub name")
    data: str = flag("", "folder with {train,test}/CLASS/IMAGE, or a hub name; default: Fashion-MNIST, else digits")
    side: int = flag(0, "side that images of --data are scaled to, pixels; 0: what --model takes, else as they are")
    shards: int = flag(0, "parts that the data is cut into; 0: one per worker")
    seed: int = flag(0, "seed of the new model, of dropout and of the order of the data")
    eval_every: int = flag(200, "steps between evaluations on 512 test images; 0: only at the end")
    device: str = flag("auto", "auto: a GPU for each worker if there are any", choices=["auto", "cpu"])
    output: str = flag("", "folder for model, picture and numbers")


def train(settings: Settings, progress: bool = True) -> Run:
    """Train on all processes that Accelerate knows of; collective."""
    # Where Accelerate is not told that there is no GPU, it takes every process for the only one.
    accelerator = Accelerator(cpu=settings.device == "cpu" or not torch.cuda.is_available())
    rank, workers = accelerator.process_index, accelerator.num_processes
    with one_first():
        train_set, test_set = load_images(settings.data, settings.side or side_of(settings.model))
        torch.manual_seed(settings.seed)  # a new model starts alike on all workers
        model: Any = new_model(settings, train_set)
        model.config.pixel_range = train_set.pixel_range  # saved with the model, for `images.as_trained`
        train_set, test_set = (part.in_order(model.config.id2label.values()) for part in (train_set, test_set))
    shard = train_set.shard(rank, shards_of(settings.shards))
    torch.manual_seed(1000 * settings.seed + rank)  # while dropout differs
    model.train()

    gossips = workers > 1 and settings.method != "ddp"
    optimizer: Any = make_optimizer(settings, model, gossips)
    schedule = torch.optim.lr_scheduler.OneCycleLR(  # a try of less than 10 steps sees its beginning
        optimizer, settings.lr, max(10, settings.steps), pct_start=0.2, cycle_momentum=False
    )
    if gossips:
        replica, optimizer = prepare(accelerator, model, optimizer)  # (*)
        monitor = decentralized(optimizer).monitor
    else:
        replica, optimizer = accelerator.prepare(model, optimizer)
        monitor = Monitor()
    if isinstance(replica, DistributedDataParallel) and not gossips:
        replica.register_comm_hook(AllReduce(monitor), counted_all_reduce)  # DDP as ever, only counted
    run = Run(f"{len(train_set.names)} classes", name_of(settings), workers, settings.steps, count_of(model))
    run.warmup_steps = warmup_steps(settings) if gossips else 0

    bar = tqdm(range(settings.steps), desc=run.name, disable=not progress or rank > 0)
    for step in bar:
        if settings.eval_every and step % settings.eval_every == 0:
            with averaged(optimizer) if gossips else nullcontext():  # (*)
                loss, _ = evaluate(model, test_set[torch.arange(min(512, len(test_set)))], accelerator)
            run.curve.append((step, loss, monitor.bytes_sent))
            bar.set_postfix_str(f"test loss {loss:.3f}")
        began = time.perf_counter()
        inputs = on_device(batch(shard, settings.seed, rank, step, settings.batch), accelerator)
        accelerator.backward(replica(**inputs).loss)
        if settings.clip:
            accelerator.clip_grad_norm_(model.parameters(), settings.clip)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        run.seconds += time.perf_counter() - began

    if gossips:
        run.distance = decentralized(optimizer).consensus_distance()
        decentralized(optimizer).consensus_()  # (*) from here on all workers hold the same model
        decentralized(optimizer).close()
    run.count(monitor.records)
    if accelerator.mixed_precision != "no":  # measure in full precision, as whoever loads the model will see it
        model = accelerator.unwrap_model(replica, keep_fp32_wrapper=False)
    run.loss, run.accuracy = evaluate(model, test_set, accelerator)
    run.curve.append((settings.steps, run.loss, monitor.bytes_sent))
    if settings.output and accelerator.is_main_process:
        model.save_pretrained(settings.output)
        if train_set.inputs.shape[1] == 3:  # for others transformers has no pipeline
            height, width = train_set.inputs.shape[2:]
            ViTImageProcessor(size={"height": height, "width": width}).save_pretrained(settings.output)
    return run


def make_optimizer(settings: Settings, model: nn.Module, gossips: bool) -> torch.optim.Optimizer:
    """AdamW for DDP; for gossip LocalAdamW, whose second moment is that of averaged gradients, or plain AdamW's.

    Compressed rounds take plain AdamW's: the other lets a few coordinates move far, and signs of one size do not follow
    (docs/local_adamw.md). Accuracies are in docs/results.md. Test losses with 4 workers on Fashion-MNIST, 400 steps
    (`python benchmarks/recipe_defaults.py image_classification`): PD 0.509, DDP 0.496.

        period 4: 0.536, 16: 0.505              complete graph: 0.511, one-peer-exponential: 0.512
        warm-up of 10 %: 0.557, 20 %: 0.525     outer momentum 0: 0.512
        CPD with signs, gamma 0.4: 0.548        0.2: 0.557, 0.8: 0.542
    """
    adamw: dict[str, Any] = {"lr": settings.lr, "weight_decay": settings.weight_decay}
    if not gossips:
        return torch.optim.AdamW(model.parameters(), **adamw)
    gossip: dict[str, Any] = {"period": settings.period, "topology": settings.topology}
    gossip["warmup_steps"] = warmup_steps(settings)
    if settings.method == "cpd":
        gossip |= {"algorithm": "cpd", "compressor": settings.compressor, "order": settings.order}
        gossip["second_moment"] = "local"
    if settings.model:  # to fine-tune, outer momentum does harm, and plain AdamW is as good: docs/local_adamw.md
        gossip |= {"second_moment": "local", "outer_momentum": 0.0}
    return LocalAdamW(model.parameters(), **adamw, **gossip)


@torch.no_grad()
def evaluate(model: nn.Module, test_set: Labelled, accelerator: Accelerator, size: int = 64) -> tuple[float, float]:
    """(mean loss, accuracy) over images, which the ranks share out; collective. The ranks hold the same model."""
    total = torch.zeros(3, dtype=torch.float64)
    model.eval()
    mine = torch.arange(len(test_set))[accelerator.process_index :: accelerator.num_processes]
    for rows in mine.split(size) if len(mine) else ():
        inputs = on_device(test_set[rows], accelerator)
        answer = model(**inputs)
        right = (answer.logits.argmax(1) == inputs["labels"]).sum()
        total += torch.tensor([float(answer.loss) * len(rows), float(right), len(rows)], dtype=torch.float64)
    model.train()
    loss, right, count = accelerator.reduce(total.to(accelerator.device), "sum").tolist()
    return loss / count, right / count


def on_device(part: Labelled, accelerator: Accelerator) -> dict[str, Tensor]:
    """What the model takes: pixels around 0, and labels."""
    inputs = {"pixel_values": (part.inputs - 0.5) / 0.5, "labels": part.labels}
    return {name: tensor.to(accelerator.device) for name, tensor in inputs.items()}


def new_model(settings: Settings, data: Labelled) -> Any:
    """A ViT with fresh weights, or the one that was asked for with a new classifier."""
    sizes = {"layers": settings.layers, "width": settings.width, "heads": settings.heads, "patch": settings.patch}
    return image_classifier(settings.model, data.inputs.shape[1:], data.names, **sizes)


def warmup_steps(settings: Settings) -> int:
    """The steps in which gradients are averaged; one at least, however short the run, unless none are wanted."""
    return max(round(settings.warmup * settings.steps), int(settings.warmup > 0))


def count_of(model: nn.Module) -> int:
    """How many parameters are trained."""
    return sum(p.numel() for p in model.parameters() if p.requires_grad)


def name_of(settings: Settings) -> str:
    """The run's name in table and picture."""
    if settings.method == "ddp":
        return "DDP all-reduce"
    compressor = f" {settings.compressor}" if settings.method == "cpd" else ""
    return f"{settings.method.upper()}{compressor}, {settings.topology}, p={settings.period}"


def main(arguments: Sequence[str] | None = None) -> None:
    """Command line; see `--help`."""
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
