"""Nothing depends on what a backend is called. torch 2.16 creates "nccl2" for "nccl", and also has "nccl-lazy"."""

import re
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

from decent_opt.communication import time_limit
from decent_opt.communication.collective_count import count_collectives, start_counting
from decent_opt.communication.groups import set_time_limit
from decent_opt.integrations._internal.deepspeed.sharded.adapter import _inherit_timeout
from tests.gpu.frameworks import on_hosts

pytestmark = pytest.mark.gpu
is_new = pytest.mark.skipif(not hasattr(dist, "ProcessGroupNCCLLazy"), reason="this torch has only one NCCL backend")
with_each_backend = pytest.mark.parametrize(
    "backend",
    [
        "nccl",
        "cuda:nccl,cpu:gloo",
        *(pytest.param(name, marks=is_new) for name in ("nccl2", "nccl-lazy", "cpu:gloo,cuda:nccl-lazy")),
    ],
)


def name_of_backend():
    return dist.group.WORLD._get_backend(torch.device("cuda")).name()


@pytest.mark.emulated
@pytest.mark.parametrize(("backend", "header"), [("nccl", "ProcessGroupNCCL"), ("nccl-lazy", "ProcessGroupNCCLLazy")])
def test_the_emulator_has_the_names_of_the_installed_torch(ranks, backend, header):
    source = Path(torch.__file__).parent / f"include/torch/csrc/distributed/c10d/nccl2/{header}.hpp"
    (name,) = re.findall(r'kBackendName = "(.*)"', source.read_text("utf-8"))
    assert on_hosts(ranks, name_of_backend, backend=backend) == [name] * 2


def counts_of_calls():
    tensor = torch.zeros(1, device="cuda")
    message = partial(dist.send if dist.get_rank() else dist.recv, tensor, 1 - dist.get_rank())
    counts = []
    for call in (partial(dist.all_reduce, tensor), message, partial(dist.broadcast, tensor, 0)):
        start_counting(dist.group.WORLD)
        before = count_collectives(dist.group.WORLD)
        call()
        counts.append(count_collectives(dist.group.WORLD) - before)
    return counts


@with_each_backend
def test_collectives_are_counted_but_not_sends(ranks, backend):
    assert on_hosts(ranks, counts_of_calls, backend=backend) == [[1, 0, 1]] * 2


def inherited_timeout():
    set_time_limit(dist.group.WORLD, 47)
    group = dist.new_group()  # without a timeout, as in DeepSpeed
    _inherit_timeout(SimpleNamespace(seq_data_parallel_group=group, optimizer=None, module=torch.nn.Identity()))
    return time_limit(group)


@with_each_backend
def test_the_groups_of_deepspeed_get_the_timeout_of_the_default_group(ranks, backend):
    assert on_hosts(ranks, inherited_timeout, backend=backend) == [47] * 2
