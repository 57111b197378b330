"""An unchanged DDP script that trains until it is interrupted, and creates the file in its argument after 20 steps."""

import itertools
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

if __name__ == "__main__":
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = nn.parallel.DistributedDataParallel(nn.Linear(256, 256))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    for step in itertools.count():
        model(torch.randn(4, 256)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step == 20 and dist.get_rank() == 0:  # It writes the summary, and another rank may be a step ahead.
            Path(sys.argv[1]).touch()
