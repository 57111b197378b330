"""A script in which one rank sleeps in each step: `slow_rank.py ddp|fsdp2|two-models RANK SECONDS`."""

import sys
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

from decent_opt import DecentConfig, decentralize


def wrapped(engine: str) -> nn.Module:
    model = nn.Linear(64, 64)
    return fully_shard(model) if engine == "fsdp2" else nn.parallel.DistributedDataParallel(model)


if __name__ == "__main__":
    engine, slow_rank, seconds = sys.argv[1:]
    dist.init_process_group("gloo")
    torch.manual_seed(dist.get_rank())
    models = [wrapped(engine) for _ in range(2 if engine == "two-models" else 1)]
    optimizers = [torch.optim.AdamW(model.parameters(), lr=1e-4) for model in models]
    if DecentConfig.load().has_rounds:
        optimizers = [decentralize(*pair) for pair in zip(models, optimizers, strict=True)]
    for _ in range(52):
        for model, optimizer in zip(models, optimizers, strict=True):
            loss = model(torch.randn(4, 64)).square().mean()
            if dist.get_rank() == int(slow_rank) and model is models[-1]:
                time.sleep(float(seconds))
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
    dist.destroy_process_group()
