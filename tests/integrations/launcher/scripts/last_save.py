"""Train, and save on rank 0 without a barrier: `last_save.py ENDING FOLDER`. Each rank also saves its own replica."""

import sys
import time

import torch
from torch import nn
from torch.distributed import destroy_process_group, get_rank, init_process_group

ending, folder = sys.argv[1:]
init_process_group("gloo")
rank = get_rank()
torch.manual_seed(0)
model = nn.parallel.DistributedDataParallel(nn.Linear(8, 8, bias=False))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
torch.manual_seed(rank)
for _ in range(10):
    model(torch.randn(4, 8)).sin().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
torch.save(model.module.weight.detach().clone(), f"{folder}/{rank}.pt")

if ending == "failure":
    time.sleep(0 if rank else 600)
    sys.exit(3)
if ending == "destroy first":
    destroy_process_group()
if rank == 0:
    time.sleep(1)  # The other rank reaches its end first.
    torch.save(model.module.weight, f"{folder}/saved.pt")
if ending == "destroy last":
    destroy_process_group()
