"""Gradients that are averaged again and again, as outside `no_sync`, keep the precision of a single exchange."""

from __future__ import annotations

import io
import warnings
from contextlib import closing, contextmanager, nullcontext, redirect_stderr
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel, ShardingStrategy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import warn_if_has_hooks

from decent_opt import QuantizedState, decentralize, quantized_hook
from decent_opt.exchange import running_sums
from decent_opt.exchange.attachment import attachment_of
from tests.helpers.combinations import quick
from tests.helpers.reports import fresh_reports
from tests.integrations.engines import launcher
from tests.integrations.fsdp1.small_fsdp1 import as_on_gpus

PASSES = 40


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.body = nn.Linear(32, 256)
        self.heads = nn.ModuleList(nn.Linear(256, 32) for _ in range(2))

    def forward(self, micro, rank, alternates=False):
        x = torch.randn(64, 32, generator=torch.Generator().manual_seed(100 * micro + rank))
        heads = [self.heads[(micro + rank) % 2]] if alternates else self.heads
        return sum((head(self.body(x).tanh()) - x.roll(1, 1)).square().mean() for head in heads)


@contextmanager
def hooked(ddp_options=(), **options):
    model = DistributedDataParallel(Net(), bucket_cap_mb=0.02, **dict(ddp_options))
    with fresh_reports(), closing(QuantizedState(model=model, **{"host_size": 1} | options)) as state:
        model.register_comm_hook(state, quantized_hook)
        yield model


def flat(model):
    return torch.cat([p.grad.flatten() for p in model.parameters()])


def error_after_passes(model, alternates=False):
    exact = Net()
    for micro in range(PASSES):
        model(micro, dist.get_rank(), alternates).backward()
        for rank in range(dist.get_world_size()):
            (exact(micro, rank, alternates) / dist.get_world_size()).backward()
    return float((flat(model) - flat(exact)).norm() / flat(exact).norm()), flat(model)


def accumulate(rank, case):
    if case == "plain module":
        model = Net()
        optimizer = decentralize(model, torch.optim.SGD(model.parameters(), 0.1), algorithm="allreduce", host_size=1)
        with closing(optimizer):
            return error_after_passes(model)
    if case == "FSDP1":
        with as_on_gpus(), launcher(host_size=1):
            strategy = ShardingStrategy.NO_SHARD
            model = FullyShardedDataParallel(Net(), sharding_strategy=strategy, device_id=torch.device("cpu"))
            result = error_after_passes(model)
            attachment_of(model).close()
            return result
    ddp_options, options = CASES[case]
    with hooked(ddp_options, **options) as model:
        return error_after_passes(model, "find_unused_parameters" in ddp_options)


CASES = {
    "DDP": ({}, {}),
    "bucket views": ({"gradient_as_bucket_view": True}, {}),
    "unused heads": ({"find_unused_parameters": True}, {}),
    "hosts": ({}, {"host_size": 2}),
    "sparse": ({}, {"algorithm": "sparse", "bits": 4}),
    "plain module": None,
    "FSDP1": None,
}


@pytest.mark.parametrize("case", quick(["DDP", "unused heads", "hosts", "plain module", "FSDP1"], list(CASES)))
def test_the_error_does_not_compound(ranks, case):
    results = ranks.run(accumulate, 4 if case == "hosts" else 2, (case,))
    assert all(torch.equal(gradient, results[0][1]) for _, gradient in results)
    assert 0 < results[0][0] < 0.05  # One exchange has 0.07, and 40 that compound have 0.25.


def blocks_with_accumulation(rank):
    with hooked(algorithm="blocks", tau=0.5) as model:
        return error_after_passes(model)[0]


def test_blocks_sample_only_what_a_pass_has_added(ranks):
    assert max(ranks.run(blocks_with_accumulation, 2)) < 0.2


def edit_on_one_rank(rank):
    with hooked() as model:
        model(0, rank).backward()
        if rank == 1:
            model.module.body.weight.grad.mul_(3)
            model.module.heads[0].zero_grad()
        before = [p.grad.clone() if p.grad is not None else torch.zeros_like(p) for p in model.parameters()]
        model(1, rank).backward()
    own = Net()
    own(1, rank).backward()
    return flat(model), torch.cat([gradient.flatten() for gradient in before]) + flat(own)


def test_sums_that_differ_between_ranks_are_averaged_whole(ranks):
    (first, own), (second, other) = ranks.run(edit_on_one_rank, 2)
    assert torch.equal(first, second)
    assert (first - (own + other) / 2).norm() < 0.1 * first.norm()  # one quantization


def check_hooks(rank):
    with hooked() as model:
        model(0, rank).backward()
        with warnings.catch_warnings(action="error"):
            warn_if_has_hooks(model.module.body.weight)


def test_a_parameter_goes_to_another_process_without_a_warning(ranks):
    ranks.run(check_hooks, 2)


def train(rank, uses_no_sync, clear):
    copies = mock.patch.object(running_sums, "in_memory_order", wraps=running_sums.in_memory_order)
    waits = mock.patch.object(nn.utils, "get_total_norm", wraps=nn.utils.get_total_norm)
    with redirect_stderr(io.StringIO()) as log, copies as copy, waits as wait, hooked() as model:
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        for _ in range(4):
            for micro in range(4):
                with model.no_sync() if uses_no_sync and micro < 3 else nullcontext():
                    model(micro, rank).backward()
            optimizer.step()
            if clear == "by hand":
                torch._foreach_zero_([p.grad.data for p in model.parameters()])
            else:
                optimizer.zero_grad(set_to_none=clear == "to None")
    return copy.call_count, wait.call_count, log.getvalue()


@pytest.mark.parametrize(("clear", "waits"), [("to None", 0), ("to zero", 1), ("by hand", 3)])
def test_a_script_with_no_sync_copies_nothing(ranks, clear, waits):
    for *counts, log in ranks.run(train, 2, (True, clear)):
        assert counts == [0, waits]
        assert "no_sync" not in log


def test_the_report_says_once_what_no_sync_would_save(ranks):
    (*_, log), (*_, other_log) = ranks.run(train, 2, (False, "to None"))
    assert log.count("4 times per optimizer step") == 1
    assert "no_sync() around all backward passes but the last would save 75%" in log
    assert not other_log
