"""Train a small vision transformer in a plain PyTorch loop. Only the lines marked with (*) differ from DDP.

torchrun --nproc-per-node 4 plain_loop.py --algorithm allreduce --output runs/plain    # baseline: --method ddp
"""

import time
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from decent_opt import decentralize
from decent_opt.errors import ConfigError

from decent_opt.recipes.api import (  # isort: skip
    ALGORITHMS, Labelled, Run, count_of, device_of, evaluate, flag, image_classifier,
    labelled_batch as batch, load_images, name_of, parse, process_group, report, side_of, world,
)  # fmt: skip


@dataclass(frozen=True)
class Settings:
    """The settings of a run, with one field per command line flag."""

    method: str = flag("auto", "auto: use --algorithm; ddp: exact all-reduce", choices=["auto", "ddp"])
    steps: int = flag(400, "optimizer steps")
    model: str = flag("", "pretrained model: a local folder or a Hub name; default: a small new ViT")
    data: str = flag("", "folder with {train,test}/CLASS/IMAGE, or a Hub name; default: Fashion-MNIST, else digits")
    output: str = flag("", "output folder for the model, plot and metrics")
    algorithm: str | None = flag(None, "decent-opt's method (default: allreduce)", type=str.lower, choices=ALGORITHMS)


def main(settings: Settings) -> None:
    """Train the model. All ranks must call this."""
    (rank, workers), device = world(), device_of()
    train_set, test_set = load_images(settings.data, side_of(settings.model) or 32)  # resizes the images
    shard = train_set.shard(rank, workers)
    torch.manual_seed(0)
    model = image_classifier(settings.model, train_set.inputs.shape[1:], train_set.names, layers=2, width=64, heads=4)
    replica: nn.Module = DistributedDataParallel(model.to(device)) if workers > 1 else model.to(device)
    adamw = torch.optim.AdamW(replica.parameters(), lr=1e-3)
    config = "lossless" if settings.method == "ddp" else settings.algorithm
    optimizer = decentralize(replica, adamw, config=config)  # (*)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, settings.steps)
    run = Run("ViT", name_of(settings, optimizer), workers, settings.steps, count_of(model))

    def encoded(part: Labelled) -> dict[str, Tensor]:
        return {"pixel_values": (part.inputs.to(device) - 0.5) / 0.5, "labels": part.labels.to(device)}

    for step in range(settings.steps + 1):
        if step % 100 == 0 or step == settings.steps:
            with optimizer.averaged():  # (*) with local steps, replicas differ, so evaluate their average
                run.loss, run.accuracy = evaluate(model, encoded, test_set)
            run.curve.append((step, run.loss, optimizer.monitor.bytes_sent))
        if step < settings.steps:
            began = time.perf_counter()
            replica(**encoded(batch(shard, 0, rank, step, 32))).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            schedule.step()
            run.seconds += time.perf_counter() - began
    optimizer.consensus_()  # (*) replace every replica with the average
    run.count(optimizer.monitor.records)
    if rank == 0:
        if settings.output:
            model.save_pretrained(settings.output)
        report([run], settings.output)


if __name__ == "__main__":
    try:
        with process_group(device_of()):
            main(parse(Settings, "plain_loop", "Train a vision transformer in a plain PyTorch loop."))
    except ConfigError as error:
        raise SystemExit(f"plain_loop: {error}") from error
