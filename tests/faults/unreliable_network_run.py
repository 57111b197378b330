"""Train with DDP until the file `finish` exists, and then use the connections that were idle meanwhile.

The argument says how decent-opt is activated: `launcher`, `enable` or `api`.
"""

import sys
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import decent_opt

entry = sys.argv[1]
if entry == "enable":
    decent_opt.enable("allreduce")
dist.init_process_group("gloo", timeout=timedelta(seconds=300))
model = DistributedDataParallel(torch.nn.Linear(256, 256))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
if entry == "api":
    optimizer = decent_opt.decentralize(model, optimizer, algorithm="cpd-paper", period=1)


def step() -> None:
    optimizer.zero_grad()
    model(torch.randn(4, 256)).square().mean().backward()
    optimizer.step()


for _ in range(25):
    step()
control = dist.new_group()
late = dist.new_group()  # NCCL also opens connections after decent-opt has started.
dist.barrier(late)
Path("training").touch()

is_finished = torch.zeros(1)
while not is_finished:
    step()
    time.sleep(0.5)
    if Path("wait").exists():  # The other rank then waits in the script's own collective.
        Path("waiting").touch()
        time.sleep(5 * dist.get_rank())
    is_finished.fill_(Path("finish").exists())
    dist.all_reduce(is_finished, group=control)

print("using the world", flush=True)
dist.barrier()
print("using the late group", flush=True)
dist.barrier(late)
print("using the store", flush=True)
dist.barrier(dist.new_group())
print("finished", flush=True)
dist.destroy_process_group()
time.sleep(0.3)  # See "Crash at exit" in docs/troubleshooting.md.
