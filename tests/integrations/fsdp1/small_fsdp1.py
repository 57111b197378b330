"""A small FSDP1 model and its settings, for two hosts of two ranks."""

from contextlib import contextmanager
from functools import cache
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import CPUOffload, MixedPrecision, ShardingStrategy
from torch.distributed.fsdp import FullyShardedDataParallel as FSDP
from torch.distributed.fsdp.wrap import ModuleWrapPolicy
from torch.utils.checkpoint import checkpoint

BF16 = {"mixed_precision": MixedPrecision(torch.bfloat16)}
FLAT = {"use_orig_params": False}
OFFLOAD = {"cpu_offload": CPUOffload(offload_params=True)}


def long(*values):
    return pytest.param(*values, marks=pytest.mark.long)


@contextmanager
def as_on_gpus():
    """Even plain FSDP1 needs these methods for offloading and for its hooks."""
    with (
        mock.patch.multiple(torch.Tensor, pin_memory=torch.Tensor.clone, record_stream=lambda *_: None),
        mock.patch.object(torch.cpu.Stream, "synchronize", create=True),
    ):
        yield


class Model(nn.Module):
    """Its odd sizes need padding, and make shards end inside rows."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.body = nn.Sequential(nn.Linear(127, 255), nn.Tanh(), nn.Linear(255, 127))
        self.frozen = nn.Sequential(nn.Linear(127, 127)).requires_grad_(False)
        self.optional = nn.Sequential(nn.Linear(127, 127))
        self.head = nn.Linear(127, 5)

    def forward(self, x, optional, edit):
        hidden = checkpoint(self.body, x, use_reentrant=False)
        if edit:
            next(self.frozen.parameters()).data.mul_(1.1)
        hidden = self.frozen(hidden)
        return self.head(self.optional(hidden) if optional else hidden)


@cache
def hybrid_groups(world):
    return tuple(dist.new_subgroups_by_enumeration(ranks)[0] for ranks in ([[0, 1], [2, 3]], [[0, 2], [1, 3]]))


def build(strategy="FULL_SHARD", frozen=(), **settings):
    model = Model()
    for name in frozen:
        model.get_parameter(name).requires_grad_(False)
    return FSDP(
        model,
        hybrid_groups(dist.group.WORLD) if "HYBRID" in strategy else None,
        ShardingStrategy[strategy],
        auto_wrap_policy=ModuleWrapPolicy({nn.Sequential}),
        device_id=torch.device("cpu"),
        **{"use_orig_params": True, **settings},
    )


def loss_of(model, micro, optional=True, edit=False):
    x = torch.randn(16, 127, generator=torch.Generator().manual_seed(100 * micro + dist.get_rank()))
    return (model(x, optional, edit).float() - x[:, :5]).square().mean()
