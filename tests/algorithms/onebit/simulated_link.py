"""A training run on a link whose speed the test sets, with a simulated clock."""

from __future__ import annotations

import threading
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from decent_opt import Decentralized
from decent_opt.algorithms import base
from decent_opt.worker import auto_period

SIZE, WORKERS = 48_000, 3
SIGNS = 2 * (1 - 1 / WORKERS) * 1.25 * SIZE / 8  # bytes that a worker sends about all of the model
clock = threading.local()


@pytest.fixture
def link(monkeypatch):
    """A step takes a second, and signs of all of the model `clock.signs` seconds; nothing else takes time."""
    called = set()

    def record_of(*args, real=base.record_of):
        called.add("record_of")
        record = real(*args)
        way = clock.latency + clock.signs * sum(record.bytes_sent.values()) / SIGNS
        return replace(record, encode_seconds=getattr(clock, "codec", 0.0), decode_seconds=0.0, wait_seconds={-1: way})

    def empty_round(_):
        called.add("empty_round")
        return clock.latency

    def perf_counter():
        called.add("perf_counter")
        return clock.now

    monkeypatch.setattr(base, "record_of", record_of)
    monkeypatch.setattr(auto_period, "empty_round", empty_round)
    monkeypatch.setattr(auto_period, "time", SimpleNamespace(perf_counter=perf_counter))
    yield
    assert called == {"record_of", "empty_round", "perf_counter"}, "a patch of the simulated link had no effect"


def steps(rank, optimizer, which, signs=0.0, mask=1, latency=0.0):
    """Towards 1, with noise."""
    (x,), clock.signs, clock.latency = optimizer.param_groups[0]["params"], signs, latency
    for clock.now in which:
        noise = torch.rand(len(x), generator=torch.Generator().manual_seed(10 * clock.now + rank)) - 0.5
        x.grad = x.detach() - 1 + noise
        optimizer.step()
        x.detach().mul_(mask)
    config = optimizer.rounds.config
    return "slow" if config.owner_momentum else config.compressor.partition(":")[0], optimizer.param_groups[0]["period"]


def make(x=None, **options):
    x = nn.Parameter(torch.zeros(SIZE) if x is None else x.detach().clone())
    return x, Decentralized(torch.optim.AdamW([x], lr=0.02, weight_decay=0), **{"algorithm": "onebit", **options})
