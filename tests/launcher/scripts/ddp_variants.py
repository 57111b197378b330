"""Variants of a plain DDP script: `ddp_variants.py OUTPUT KIND`. Rank 0 prints what it observes as JSON."""

import json
import sys
from contextlib import nullcontext

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel


def make_optimizers(kind, ddp, parameters):
    if kind == "no_optimizer":
        return []
    if kind == "two_optimizers":
        return [torch.optim.AdamW(parameters[:2], lr=0.01), torch.optim.SGD(parameters[2:], lr=0.1)]
    if kind == "zero":
        from torch.distributed.optim import ZeroRedundancyOptimizer

        return [ZeroRedundancyOptimizer(parameters, torch.optim.AdamW, lr=0.01)]
    optimizer = torch.optim.AdamW(parameters, lr=0.01)
    if kind.startswith("own_"):
        from decent_opt.integrations.ddp import decentralize

        options = {"bits": 3} if kind == "own_allreduce" else {"algorithm": "pd", "period": 2}
        optimizer = decentralize(ddp, optimizer, **options)
    return [optimizer]


def main(output, kind="plain"):
    if not dist.is_initialized():
        dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(128, 128), nn.Tanh(), nn.Linear(128, 128))
    ddp = DistributedDataParallel(model)
    head = DistributedDataParallel(nn.Linear(128, 128)) if kind == "two_models" else nn.Identity()
    if kind == "half_hook":
        from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

        ddp.register_comm_hook(None, fp16_compress_hook)
    batch = torch.randn(16, 128, generator=torch.Generator().manual_seed(rank))
    if kind == "preview" and rank == 0:
        ddp(batch)
    parameters = [*model.parameters(), *head.parameters()]
    optimizers = make_optimizers(kind, ddp, parameters)
    forward = torch.compile(ddp, backend="eager") if kind == "compiled" else ddp
    losses = []
    with ddp.join() if kind == "join" else nullcontext():
        for _ in range(0 if kind == "join" and rank == 1 else 8):
            loss = (head(forward(batch)) - batch).square().mean()
            loss.backward()
            losses.append(loss.item())
            for optimizer in optimizers:
                optimizer.step()
            for parameter in parameters:
                if not optimizers:
                    parameter.data -= parameter.grad
                parameter.grad = None
    torch.save(dict(enumerate(parameters)), f"{output}/{rank}.pt")
    if rank == 0:
        result = {"first": losses[0], "last": losses[-1], "hooks": [hook.__name__ for hook, _ in ddp._comm_hooks]}
        for _, state in ddp._comm_hooks:
            totals = state.monitor.totals["gradient"]
            result |= {"steps": totals.exchanges, "ratio": totals.allreduce_bytes / totals.bytes_sent}
        print(json.dumps(result))
    dist.barrier()


if __name__ == "__main__":
    main(*(word for word in sys.argv[1:] if not word.startswith("--local_rank")))
