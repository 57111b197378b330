"""A script with its own loop: `own_loop.py FOLDER KIND [BLOCK]`. Each rank saves what it has seen, even if it fails.

If the folder has `setup.py` and `average.py`, it runs the first in place of its framework's call, and the second last.
"""

import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import fsdp

LR = 1e-4  # At a high rate, `cpd` would average gradients.

folder, kind, *block = sys.argv[1:]
setup = Path(folder, "setup.py")
average = Path(folder, "average.py")
if not dist.is_initialized():
    dist.init_process_group("gloo")
torch.manual_seed(0)
model = module = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 8))
loader = torch.utils.data.DataLoader(torch.randn(16 * dist.get_world_size(), 8), 4)
plain_call = ""
engine = None


def weights():
    """Return this rank's part of the weights."""
    parts = (getattr(p, "ds_tensor", getattr(p, "_local_tensor", p)) for p in module.parameters())
    return torch.cat([part.detach().flatten() for part in parts])


if kind in ("ddp", "master_weights"):
    model = nn.parallel.DistributedDataParallel(module)
elif kind in ("fsdp2", "hsdp"):
    shape = (2, dist.get_world_size() // 2) if kind == "hsdp" else (dist.get_world_size(),)
    fsdp.fully_shard(model, mesh=dist.init_device_mesh("cpu", shape, mesh_dim_names=("hosts", "gpus")[-len(shape) :]))
elif kind == "accelerate":
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    plain_call = "model, optimizer, loader = accelerator.prepare(model, optimizer, loader)"
else:
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # Compiling it takes minutes.
    config = {
        "train_micro_batch_size_per_gpu": 4,
        "optimizer": {"type": "AdamW", "params": {"lr": LR, "torch_adam": True}},
        "zero_optimization": {"stage": int(kind[4]), "reduce_bucket_size": 10_000},
        **dict(zip(["decent_opt"], block, strict=False)),
    }
    plain_call = "engine, optimizer, _, _ = deepspeed.initialize(model=model, config=config)"

copies = {p: p.detach().clone() for p in module.parameters()} if kind == "master_weights" else {}
optimizer = torch.optim.AdamW(list(copies.values()) or module.parameters(), LR)
seen = {"weights": []}
try:
    exec(setup.read_text("utf-8") if setup.exists() else plain_call)
    seen["weights"].append(weights())
    torch.manual_seed(dist.get_rank())
    for inputs in torch.randn(5, 4, 8):
        loss = ((model if engine is None or kind.endswith("unwrapped") else engine)(inputs) - inputs).square().mean()
        if engine is not None:
            engine.backward(loss)
            engine.step()
            continue
        loss.backward()
        for parameter, copy in copies.items():
            copy.grad = parameter.grad
        optimizer.step()
        for parameter, copy in copies.items():
            parameter.data.copy_(copy)
        model.zero_grad()
finally:
    seen["weights"].append(weights())
    torch.save(seen, f"{folder}/{dist.get_rank()}.pt")

if average.exists():
    exec(average.read_text("utf-8"))
    for parameter, copy in copies.items():
        parameter.data.copy_(copy)
    owner = getattr(optimizer, "optimizer", optimizer) if engine is None else engine.decent
    seen |= {"average": weights(), "algorithm": owner.rounds.config.algorithm}
    torch.save(seen, f"{folder}/{dist.get_rank()}.pt")
