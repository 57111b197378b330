"""Elastic training: the plain loop on machines that join and leave while the others keep training.

    python machines.py --meet 127.0.0.1:29700 --algorithm cpd  # twice; across machines, set DECENT_OPT_SECRET

All machines share one step counter, so a new one continues from the current step. See docs/elastic.md.
"""

from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from decent_opt import decentralize
from decent_opt.errors import ConfigError
from decent_opt.islands import hand_over, shard
from decent_opt.recipes.api import (
    Labelled,
    device_of,
    evaluate,
    flag,
    image_classifier,
    load_images,
    options_of,
    parse,
    process_group,
    world,
)
from decent_opt.recipes.api import labelled_batch as batch


@dataclass(frozen=True)
class Settings:
    """The settings of a run, with one field per command line flag."""

    meet: str = flag("127.0.0.1:29700", "host:port of any machine in the run; the first machine gives its own")
    steps: int = flag(1000, "optimizer steps of the run")
    data: str = flag("", "folder with {train,test}/CLASS/IMAGE, or a Hub name; default: Fashion-MNIST, else digits")
    method: str = flag("auto", "auto: cpd", choices=["auto", "onebit", "pd", "cpd"], alias="--algorithm")


def main(settings: Settings) -> None:
    """Join the run, or start it, and train until its last step."""
    train_set, test_set = load_images(settings.data, 32)
    model = image_classifier("", train_set.inputs.shape[1:], train_set.names, layers=2, width=64, heads=4)
    device, workers = device_of(), world()[1]
    replica: nn.Module = DistributedDataParallel(model.to(device)) if workers > 1 else model.to(device)
    adamw = torch.optim.AdamW(replica.parameters(), lr=1e-3)
    optimizer = decentralize(replica, adamw, meet=settings.meet, **options_of(settings))
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, settings.steps)
    hand_over(optimizer, schedule=schedule)  # a joining machine receives the scheduler's state

    def encoded(part: Labelled) -> dict[str, Tensor]:
        return {"pixel_values": (part.inputs.to(device) - 0.5) / 0.5, "labels": part.labels.to(device)}

    place, own = (0, 0), train_set
    while (step := optimizer.decent_step) < settings.steps:
        if place != shard(optimizer):  # a machine has joined or left
            place = shard(optimizer)
            own = train_set.shard(*place)
        replica(**encoded(batch(own, 0, place[0], step, 32))).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        if optimizer.decent_step % 100 == 0:
            with optimizer.averaged():  # at the same step on all machines
                loss, accuracy = evaluate(model, encoded, test_set)
            print(f"step {step + 1}, {place[1]} workers: test loss {loss:.3f}, accuracy {accuracy:.3f}", flush=True)
    optimizer.consensus_()
    optimizer.close()


if __name__ == "__main__":
    try:
        with process_group(device_of()):
            main(parse(Settings, "machines", "Elastic training on machines that join and leave."))
    except ConfigError as error:
        raise SystemExit(f"machines: {error}") from error
