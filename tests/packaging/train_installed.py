"""Train for a few steps on two ranks with an installed decent_opt. test_install.py runs this script.

Usage: python train_installed.py FOLDER, where FOLDER is the folder that the package must be imported from.
"""

import faulthandler
import gc
import importlib.util
import os
import sys
import tempfile
from datetime import timedelta
from importlib.resources import files
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import decent_opt
from decent_opt.integrations import ddp
from decent_opt.recipes.support import catalogue

WORLD_SIZE = 2
STEPS = 10
RANK_SECONDS = 150  # less than the time limit in test_install.py


def check_files(folder: Path) -> None:
    for module in (decent_opt, ddp, catalogue):
        assert Path(module.__file__).is_relative_to(folder), module.__file__
    for name in ("py.typed", "native/kernels.c"):
        assert (files("decent_opt") / name).is_file(), name
    for recipe in catalogue.RECIPES:
        for name in catalogue.files_of(recipe):
            assert (files("decent_opt.recipes") / name).is_file(), name
    for name in ("integrations", "recipes"):
        assert importlib.util.find_spec(name) is None, f"{name} is importable as a top-level package"


def run_rank(rank: int, store: str) -> None:
    # A rank that is stuck in native code ignores the signal that torch sends when its parent is killed.
    faulthandler.dump_traceback_later(RANK_SECONDS, exit=True)
    timeout = timedelta(seconds=60)
    dist.init_process_group("gloo", init_method=store, rank=rank, world_size=WORLD_SIZE, timeout=timeout)
    train(rank)
    # DDP must not be the last owner of the group. Its destructor would join gloo's threads while holding the GIL, which
    # one of them may still need to release the tensors of the last collective.
    gc.collect()
    dist.destroy_process_group()


def train(rank: int) -> None:
    torch.manual_seed(rank)
    inputs = torch.randn(64, 8)
    targets = inputs.sum(dim=1, keepdim=True)
    model = DistributedDataParallel(torch.nn.Linear(8, 1))
    optimizer = ddp.decentralize(model, torch.optim.SGD(model.parameters(), lr=0.1))

    losses = []
    for _ in range(STEPS):
        loss = torch.nn.functional.mse_loss(model(inputs), targets)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
    assert losses[-1] < losses[0] / 2, losses

    optimizer.consensus_()
    weight = model.module.weight.detach()
    weights = [torch.empty_like(weight) for _ in range(WORLD_SIZE)]
    dist.all_gather(weights, weight)
    torch.testing.assert_close(*weights)


if __name__ == "__main__":
    assert not dist.is_initialized(), "importing the package must not create a process group"
    check_files(Path(sys.argv[1]))
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    torch.set_num_threads(1)
    # Optimizers import this at their first step. Importing it before the fork saves each rank more than a second.
    importlib.import_module("torch._dynamo")
    with tempfile.TemporaryDirectory() as temporary:
        store = Path(temporary, "store").as_uri()
        torch.multiprocessing.start_processes(run_rank, args=(store,), nprocs=WORLD_SIZE, start_method="fork")
