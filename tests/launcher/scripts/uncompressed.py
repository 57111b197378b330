"""Ordinary scripts, which must give the same weights with and without the launcher: `uncompressed.py OUTPUT KIND...`.

The first kind names the function that trains. The others are its settings.
"""

import os
import sys
from contextlib import nullcontext

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import fsdp
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

output, kind, *settings = sys.argv[1:]
ZERO = {"zero_optimization": {"stage": 2, "reduce_bucket_size": 10_000}, "zero_allow_untested_optimizer": True}


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer = nn.Linear(64, 64)

    def forward(self, x):
        return {"loss": (self.layer(x) - x).square().mean()}


def batch():
    return torch.randn(8, 64, generator=torch.Generator().manual_seed(dist.get_rank()))


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1)


def train(model, optimizer=None, before_step=lambda: None):
    optimizer = optimizer or sgd(model)
    for _ in range(4):
        model(batch())["loss"].backward()
        before_step()
        optimizer.step()
        optimizer.zero_grad()
    return model


def by_hand():
    model = Net()
    if "megatron" in settings:  # A stand-in with the name of Megatron-FSDP's wrapper.
        model = type("FullyShardedDataParallel", (Net,), {"__module__": "megatron.core.distributed"})()
    wrapper = DistributedDataParallel(model) if "bypassed" in settings else None
    train(model, before_step=lambda: [dist.all_reduce(p.grad) for p in model.parameters()])
    return wrapper or model


def ddp():
    if "enable" in settings or "enable_off" in settings:
        import decent_opt

        decent_opt.enable("off" if "enable_off" in settings else {"bits": 2})
    model = DistributedDataParallel(Net())
    if "own_hook" in settings:
        model.register_comm_hook(dist.new_subgroups(1)[0], allreduce_hook)
    if "decentralize" in settings:
        from decent_opt import decentralize

        return train(model, decentralize(model, sgd(model), algorithm="allreduce", report=False))
    return train(model)


def fsdp2():
    if "enable_off" in settings:
        import decent_opt

        decent_opt.enable("off")
    shape = (2, 1) if "hybrid" in settings else (2,)
    mesh = dist.init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard")[-len(shape) :])
    return train(fully_shard(Net(), mesh=mesh))


def fsdp1():
    return train(fsdp.FullyShardedDataParallel(Net(), device_id=torch.device("cpu")))


def import_deepspeed():
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # Compiling it takes minutes.
    return deepspeed


def zero():
    config = {**ZERO, "train_micro_batch_size_per_gpu": 8}
    config["zero_optimization"] = ZERO["zero_optimization"] | {"stage": int(settings[0])}
    if "block" in settings:
        config["decent_opt"] = {"host_size": 1}
    model = Net()
    engine, *_ = import_deepspeed().initialize(model=model, optimizer=sgd(model), config=config)
    for _ in range(4):
        engine.backward(engine(batch())["loss"])
        engine.step()
    return model


def accelerate():
    from accelerate import Accelerator

    model = Net()
    optimizer = sgd(model)
    if "zero_redundancy" in settings:
        from torch.distributed.optim import ZeroRedundancyOptimizer

        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1)
    return train(*Accelerator(device_placement=False).prepare(model, optimizer))


def trainer():
    from transformers import Trainer, TrainingArguments

    options = {"max_steps": 4, "report_to": "none", "disable_tqdm": True, "save_strategy": "no", "use_cpu": True}
    if "layerwise" in settings:  # Only the name counts, because the script brings its own optimizer.
        options["optim"] = "galore_adamw_layerwise"
    if "deepspeed" in settings:
        import_deepspeed()
        del os.environ["ACCELERATE_USE_CPU"], options["use_cpu"]  # They would make Accelerate ignore DeepSpeed.
        # Unless fp16 is disabled explicitly, transformers 4 casts the inputs to it.
        options["deepspeed"] = {**ZERO, "train_micro_batch_size_per_gpu": "auto", "fp16": {"enabled": False}}
    arguments = TrainingArguments(output, per_device_train_batch_size=2, **options)
    if "several_gpus" in settings:
        arguments._n_gpu = 2
    model = Net()
    rows = [{"x": row} for row in torch.randn(16, 64, generator=torch.Generator().manual_seed(0))]
    instance = Trainer(
        model=model, args=arguments, train_dataset=rows, optimizer_cls_and_kwargs=(torch.optim.SGD, {"lr": 0.1})
    )
    for _ in range(1 if "deepspeed" in settings else 2):
        instance.train()
    return model


with torch._dynamo.config.patch(optimize_ddp="python_reducer") if "python_reducer" in settings else nullcontext():
    trained = globals()[kind]()
shards = [getattr(p, "ds_tensor", getattr(p, "_local_tensor", p)).detach().clone() for p in trained.parameters()]
torch.save(shards, f"{output}/{dist.get_rank()}.pt")
