"""Train a small model with a named optimizer, with and without `sparse`."""

from pkgutil import resolve_name

import torch
from torch import nn
from torch.distributed import fsdp

from tests.integrations.engines import mesh_of
from tests.sparse.prescribed import sparse


def final_loss(rank, engine, name, options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 128, bias=False), nn.Tanh(), nn.Linear(128, 64, bias=False))
    if engine == "ddp":
        model = nn.parallel.DistributedDataParallel(model)
    else:
        fsdp.fully_shard(model, mesh=mesh_of(torch.distributed.group.WORLD, (2,)))
    optimizer = resolve_name(name)(model.parameters(), **options)
    torch.manual_seed(rank)
    losses = []
    with torch.compiler.set_stance("force_eager"):  # torchao would compile for a minute.
        for x in torch.randn(80, 64, 64):
            loss = (model(x) - x).square().mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            losses.append(loss.item())
    return sum(losses[-10:]) / 10


def trains_like_plain(rank, engine, name, options):
    plain = final_loss(rank, engine, name, options)
    with sparse() as output:
        loss = final_loss(rank, engine, name, options)
    assert "whole gradients" not in output.getvalue()
    # Both start at 1.1, so this allows a twentieth of the improvement.
    assert plain < 0.25 and abs(loss - plain) < 0.05, (loss, plain)
