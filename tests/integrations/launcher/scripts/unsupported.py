"""Scripts that the launcher does not support unmodified: `unsupported.py KIND`."""

import os
import sys

import torch
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel as DDP


def main(kind):
    model = torch.nn.Linear(4, 1)
    ddp = model if kind == "alone" else DDP(model)
    if kind == "hook":
        ddp.register_comm_hook(None, fp16_compress_hook)
    parts = [[model.weight, model.bias], [model.bias]] if kind == "several" else [list(model.parameters())]
    if kind == "meets":
        os.environ["DECENT_OPT_MEET"] = "127.0.0.1:1"
    optimizers = [torch.optim.SGD(part, lr=0.1) for part in parts]
    for _ in range(2):
        ddp(torch.ones(2, 4)).sum().backward()
        for optimizer in optimizers:
            optimizer.step()


if __name__ == "__main__":
    main(sys.argv[1])
