"""Scripts that the launcher does not support unmodified: `unsupported.py KIND`."""

import os
import sys

import torch
from torch.nn.parallel import DistributedDataParallel as DDP


def main(kind):
    model = torch.nn.Linear(4, 1)
    ddp = model if kind == "alone" else DDP(model)
    if kind == "meets":
        os.environ["DECENT_OPT_MEET"] = "127.0.0.1:1"
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(2):
        ddp(torch.ones(2, 4)).sum().backward()
        optimizer.step()


if __name__ == "__main__":
    main(sys.argv[1])
