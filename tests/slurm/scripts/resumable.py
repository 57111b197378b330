"""Train for two steps with the Trainer's flags and checkpoint names. The first run stalls after one step."""

import argparse
import time
from pathlib import Path

import torch
import torch.distributed as dist

parser = argparse.ArgumentParser()
parser.add_argument("--output_dir", type=Path)
parser.add_argument("--resume_from_checkpoint", type=Path)
arguments = parser.parse_args()

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64, bias=False))
torch.nn.init.zeros_(model.module.weight)
if arguments.resume_from_checkpoint:
    model.load_state_dict(torch.load(arguments.resume_from_checkpoint / "model.pt"))
(-model(torch.ones(1, 64)).sum()).backward()
torch.optim.SGD(model.parameters(), lr=1).step()
step = round(model.module.weight.mean().item())  # Each step adds 1 to the weights.
if dist.get_rank() == 0:
    checkpoint = arguments.output_dir / f"checkpoint-{step}"
    checkpoint.mkdir(parents=True)
    torch.save(model.state_dict(), checkpoint / "model.pt")
    (checkpoint / "trainer_state.json").touch()
    print(f"saved step {step}", flush=True)
if step == 1:
    time.sleep(200)
dist.barrier()
dist.destroy_process_group()
