"""Ways to find the other ranks in a Slurm task: `train.py [KIND]`. Rank 0 prints how many have trained."""

import os
import sys

import torch
import torch.distributed as dist
from torch import nn


class Model(nn.Linear):
    def __init__(self):
        super().__init__(64, 64)

    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}


def train(model, optimizer):
    for _ in range(2):
        model(torch.ones(2, 64))["loss"].backward()
        optimizer.step()
    finish()


def finish():
    if dist.get_rank() == 0:
        print(f"trained on {dist.get_world_size()} ranks", flush=True)
    dist.barrier()
    dist.destroy_process_group()


def ddp(**ranks):
    dist.init_process_group("gloo", **ranks)
    model = nn.parallel.DistributedDataParallel(Model())
    train(model, torch.optim.AdamW(model.parameters()))


def subscript():
    assert os.environ["LOCAL_RANK"] == os.environ["SLURM_LOCALID"]
    ddp()


def optional():
    if int(os.getenv("WORLD_SIZE", "1")) > 1:
        ddp()


def worker(local, gpus):
    ddp(rank=int(os.environ["SLURM_NODEID"]) * gpus + local, world_size=int(os.environ["SLURM_NNODES"]) * gpus)
    assert "LOCAL_RANK" not in os.environ


def spawn():
    if "LOCAL_RANK" in os.environ or os.getenv("RANK") or int(os.environ.get("WORLD_SIZE", "1")) > 1:
        ddp()
    else:
        gpus = int(os.environ["SLURM_GPUS_ON_NODE"])
        torch.multiprocessing.start_processes(worker, (gpus,), nprocs=gpus, start_method=sys.argv[2])


def enable():
    import decent_opt

    decent_opt.enable()
    spawn()


def accelerate():
    from accelerate import Accelerator

    assert "LOCAL_RANK" not in os.environ
    model = Model()
    train(*Accelerator().prepare(model, torch.optim.AdamW(model.parameters())))


def transformers():
    from transformers import Trainer, TrainingArguments

    assert "LOCAL_RANK" not in os.environ
    arguments = TrainingArguments("out", max_steps=2, report_to="none", save_strategy="no", disable_tqdm=True)
    Trainer(Model(), arguments, train_dataset=[{"x": torch.ones(64)}] * 32).train()
    finish()


def deepspeed():
    import deepspeed

    assert "LOCAL_RANK" not in os.environ
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # Compiling it takes minutes.
    model = Model()
    config = {"train_micro_batch_size_per_gpu": 2}
    engine, *_ = deepspeed.initialize(model=model, optimizer=torch.optim.AdamW(model.parameters()), config=config)
    for _ in range(2):
        engine.backward(engine(torch.ones(2, 64))["loss"])
        engine.step()
    finish()


def idle():
    dist.init_process_group("gloo")
    finish()


if __name__ == "__main__":
    torch.manual_seed(0)
    globals()[sys.argv[1] if sys.argv[1:] else "optional"]()
