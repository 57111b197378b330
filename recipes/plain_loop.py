"""The whole idea in one plain PyTorch loop: no all-reduce, and a bit a parameter that travels during the next step.

    torchrun --nproc-per-node 4 plain_loop.py --output runs/plain    # --method ddp: an all-reduce at every step

A small vision transformer on images; the lines marked (*) are all that gossip needs. docs/results.md has its accuracy.
"""

import time
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from decent_opt.errors import ConfigError
from decent_opt.integrations.ddp import decentralize
from decent_opt.recipes.flags import flag, parse
from decent_opt.recipes.labelled import Labelled, batch, load_images
from decent_opt.recipes.models import image_classifier, side_of
from decent_opt.recipes.report import Run, report
from decent_opt.recipes.text_classification import count_of, evaluate
from decent_opt.recipes.workers import device_of, process_group, world


@dataclass(frozen=True)
class Settings:
    """One field per command line flag."""

    method: str = flag("pd", "pd: gossip; ddp: all-reduce of gradients", choices=["pd", "ddp"])
    steps: int = flag(400, "optimizer steps")
    model: str = flag("", "pretrained model: a local folder or a hub name; default: a small new ViT")
    data: str = flag("", "folder with {train,test}/CLASS/IMAGE, or a hub name; default: Fashion-MNIST, else digits")
    output: str = flag("", "folder for model, picture and numbers")


def main(settings: Settings) -> None:
    """Train on all workers of torchrun."""
    (rank, workers), device = world(), device_of()
    train_set, test_set = load_images(settings.data, side_of(settings.model) or 32)  # yours are scaled
    shard = train_set.shard(rank, workers)  # every worker sees a part of its own
    torch.manual_seed(0)  # and starts from the same model
    model = image_classifier(settings.model, train_set.inputs.shape[1:], train_set.names, layers=2, width=64, heads=4)
    replica: nn.Module = DistributedDataParallel(model.to(device)) if workers > 1 else model.to(device)
    adamw = torch.optim.AdamW(replica.parameters(), lr=1e-3)
    warmup = settings.steps if settings.method == "ddp" else 0  # steps in which gradients are averaged as in DDP
    optimizer = decentralize(replica, adamw, warmup_steps=warmup)  # (*)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, settings.steps)
    run = Run("ViT on images", settings.method, workers, settings.steps, count_of(model))

    def encoded(part: Labelled) -> dict[str, Tensor]:
        return {"pixel_values": (part.inputs.to(device) - 0.5) / 0.5, "labels": part.labels.to(device)}

    for step in range(settings.steps + 1):
        if step % 100 == 0 or step == settings.steps:
            with optimizer.averaged():  # (*) the workers differ: what counts is their average
                run.loss, run.accuracy = evaluate(model, encoded, test_set)
            run.curve.append((step, run.loss, optimizer.monitor.bytes_sent))
        if step < settings.steps:
            began = time.perf_counter()
            replica(**encoded(batch(shard, 0, rank, step, 32))).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            schedule.step()
            run.seconds += time.perf_counter() - began
    optimizer.consensus_()  # (*) from here on all workers hold it
    run.count(optimizer.monitor.records)
    if rank == 0:
        if settings.output:
            model.save_pretrained(settings.output)
        report([run], settings.output)


if __name__ == "__main__":
    try:
        with process_group(device_of()):
            main(parse(Settings, "plain_loop", "The whole idea in one plain PyTorch loop."))
    except ConfigError as error:
        raise SystemExit(f"plain_loop: {error}") from error
