"""Scripts whose gradients do not pass through their model's wrapper: `bypassing.py KIND`."""

import sys
from contextlib import nullcontext

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel


def main(kind):
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 2, bias=False)
    if kind == "unseen":
        from torch.distributed.fsdp import fully_shard

        fully_shard.__wrapped__(model)  # as if it had been imported before the patches
    weight = model.weight.detach().clone() if kind == "master_weights" else model.weight
    optimizer = torch.optim.SGD([weight], lr=0.1)
    if kind == "accelerate":
        from accelerate import Accelerator

        wrapper, optimizer = Accelerator(cpu=True).prepare(model, optimizer)
    elif kind != "unseen":
        wrapper = DistributedDataParallel(model)
    if kind == "own_rounds":
        from decent_opt import decentralize

        optimizer = decentralize(wrapper, optimizer, algorithm="pd")
    calls_wrapper = kind in ("no_sync", "master_weights")
    for step in range(1, 8):
        with wrapper.no_sync() if calls_wrapper else nullcontext():
            (wrapper if calls_wrapper else model)(torch.ones(4)).sum().backward()
        if kind != "unseen":
            weight.grad = model.weight.grad
            dist.all_reduce(weight.grad)
        optimizer.step()
        model.zero_grad()
        print(f"step {step} done", file=sys.stderr)


if __name__ == "__main__":
    main(sys.argv[1])
