"""The parts of a small script that trains with local steps on two hosts."""

import json
import os
from contextlib import contextmanager
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import fsdp
from torch.testing import assert_close

from decent_opt._patching import revert_patches
from decent_opt.integrations._internal.launcher.averaging import registered
from decent_opt.integrations._internal.launcher.install import apply_patches
from decent_opt.integrations._internal.launcher_state import script
from tests.integrations.fsdp.small_fsdp import Net, loss_of, rows

METHODS = {
    "onebit": {"algorithm": "onebit"},
    "pd": {"algorithm": "pd", "period": 2},
    "overlapped pd": {"algorithm": "pd", "period": 2, "overlap_steps": 1},
    "cpd": {"algorithm": "cpd-paper", "period": 2},
    "bare cpd": {"algorithm": "cpd", "period": 8},
    "saved": {},
}


@contextmanager
def launched(method, **options):
    host = str(2 * dist.get_rank() // dist.get_world_size())
    with mock.patch.dict(os.environ, GROUP_RANK=host, DECENT_OPT_CONFIG=json.dumps(METHODS[method] | options)):
        apply_patches()
        try:
            yield
            for rounds in registered():
                rounds.finish_round()
            for reads in list(script.reads):
                reads.close()
            if script.rendezvous is not None:
                script.rendezvous.close()
        finally:
            revert_patches()


def build(engine, device="cpu"):
    model = Net(0).to(device)
    if engine == "DDP":
        return nn.parallel.DistributedDataParallel(model)
    fsdp.fully_shard(model.first)
    return fsdp.fully_shard(model)


def backward(model, step, factor=1):
    parameter = next(model.parameters())
    (factor * loss_of(model, rows(dist.get_rank(), step).to(parameter.device, parameter.dtype))).backward()


def train(model, optimizers, steps):
    for step in steps:
        backward(model, step)
        for optimizer in optimizers:
            optimizer.step()
        model.zero_grad()


def weights(model):
    return torch.cat([getattr(p, "full_tensor", p.clone)().detach().flatten() for p in model.parameters()]).cpu()


def moved_run(rank, engine, kind, method, device="cpu"):
    """Compare runs with and without a move after every second step: to the CPU, or to float64 if it is there."""
    results = []
    with launched(method):
        for moves in (False, kind != "one host" or rank == 0):
            model = build(engine, device)
            optimizer = torch.optim.AdamW(model.parameters(), 0.01)
            for step in range(0, 8, 2):
                train(model, [optimizer], range(step, step + 2))
                if moves:
                    model.to(torch.float64 if device == "cpu" else "cpu")
                if moves and kind == "state":
                    for entries in optimizer.state.values():
                        entries.update({key: value.clone() for key, value in entries.items()})
                if device != "cpu" and step == 2:
                    dist.barrier()
                model.to(device, torch.float32)
                if kind == "barrier":
                    dist.barrier()
            results.append(weights(model))
            dist.barrier()
    assert_close(*results)
