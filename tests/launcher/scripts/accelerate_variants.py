"""An Accelerate script that saves after 4 of its 8 steps: `accelerate_variants.py OUTPUT KIND [asks]`."""

import json
import sys

import torch
from accelerate import Accelerator
from accelerate.tracking import GeneralTracker
from torch import nn


class Tracker(GeneralTracker):
    name = "memory"
    requires_logging_directory = False
    tracker = None

    def __init__(self):
        self.values = {}

    def log(self, values, step=None):
        self.values |= values


def main(output, kind, asks=False):
    tracker = Tracker()
    accelerator = Accelerator(log_with=tracker)
    accelerator.init_trackers("test")
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(128, 128), nn.Tanh(), nn.Linear(128, 128))
    parts = [model[0], model[2]] if kind == "two_optimizers" else [model]
    optimizers = [torch.optim.AdamW(part.parameters(), lr=0.01) for part in parts]
    scheduler = torch.optim.lr_scheduler.StepLR(optimizers[0], 3, gamma=0.5)
    if kind == "apart":
        wrapped = accelerator.prepare(model)
        optimizers = [accelerator.prepare(optimizers[0])]
    elif asks:
        from decent_opt.integrations.accelerate import prepare

        wrapped, *optimizers = prepare(accelerator, model, *optimizers)
    else:
        wrapped, *optimizers = accelerator.prepare(model, *optimizers)
    accelerator.register_for_checkpointing(scheduler)
    if kind == "resume":
        accelerator.load_state(f"{output}/state")
    batch = torch.randn(16, 128, generator=torch.Generator().manual_seed(accelerator.process_index))
    for step in range(scheduler.last_epoch, 8):
        accelerator.backward((wrapped(batch) - batch).square().mean())
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
        scheduler.step()
        if step == 3:
            accelerator.save_state(f"{output}/state")

    from decent_opt.integrations.accelerate import decentralized

    if asks:
        decentralized(optimizers[0]).consensus_()
    torch.save(model.state_dict(), f"{output}/{accelerator.process_index}.pt")
    exchanges = decentralized(optimizers[0]).monitor.totals["gradient"].exchanges
    accelerator.print(json.dumps({"exchanges": exchanges, "logged": tracker.values}))


if __name__ == "__main__":
    main(*sys.argv[1:])
