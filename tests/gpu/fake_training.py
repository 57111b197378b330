"""A training run on the fake CUDA device, and the fixture that selects its message path."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, nullcontext
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor, nn

from decent_opt import Decentralized, LocalAdamW
from decent_opt.communication.loopback import LoopbackTransport, Turns
from decent_opt.communication.message_thread import MessageThread
from decent_opt.state import buffers
from decent_opt.testing import seeded
from tests.gpu.fake import Cuda, Log, Mode, catch_up, fake_cuda, module_to_cuda, to_cuda

STEPS = 6


def train(
    rank: int, device: str, options: dict[str, Any], sick: int = -1, saved: int = -1
) -> tuple[Tensor, list[tuple[int, Any, int]]]:
    """Parameters at the end; and for each step its rounds, stops and kernels."""
    options = {"bucket_mb": 3e-3, **options}
    dtype, steps = options.pop("dtype", torch.float32), options.pop("steps", STEPS)
    with seeded(0):
        model = nn.Sequential(*[nn.Linear(32, 32) for _ in range(2)], nn.Linear(32, 4)).to(dtype)
    if options.pop("buffers", "local") == "average":
        model.register_buffer("table", torch.ones(50))
        model.register_buffer("mean", torch.zeros(7))
    found = []
    with Mode() if device == "cuda" else nullcontext():
        if device == "cuda":
            module_to_cuda(model)
        if options.pop("local", False):
            optimizer: Decentralized = LocalAdamW(model.parameters(), lr=0.01, model=model, **options)
        else:
            base: torch.optim.Optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
            if options.pop("lr on the device", False):
                base = torch.optim.AdamW(model.parameters(), to_cuda(torch.tensor(0.01)), capturable=True)
            optimizer = Decentralized(base, model=model, **options)
        for step in range(steps):
            batch = torch.randn(7, 32, generator=torch.Generator().manual_seed(10 * step + rank)).to(dtype)
            optimizer.zero_grad()
            for mean in (b for name, b in model.named_buffers() if name == "mean"):
                mean.add_(rank)
            model(to_cuda(batch) if device == "cuda" else batch).square().mean().backward()
            if (rank, step) == (1, sick):
                model[0].weight.grad[0, 0] = math.nan
            if device == "cuda":
                catch_up()
            before, log = optimizer.decent_round, Log.begin()
            optimizer.step()
            found.append((optimizer.decent_round - before, Counter(log.stops), log.kernels))
            if step == saved:
                optimizer.state_dict()
        optimizer.close()
    flat = [p.inner if isinstance(p, Cuda) else p for p in model.parameters()]
    return torch.cat([p.detach().reshape(-1) for p in flat]), found


@property
def message_thread(self: LoopbackTransport) -> MessageThread:
    if "_message_thread" not in vars(self):
        vars(self)["_message_thread"] = MessageThread()
    return vars(self)["_message_thread"]


@pytest.fixture(params=["host", "device"])
def path(request: pytest.FixtureRequest) -> Iterator[str]:
    """What `message_path` says."""
    with fake_cuda(), mock.patch.object(Turns, "PATIENCE", 0.0), ExitStack() as patches:
        through_host = request.param == "host"
        patches.enter_context(mock.patch.object(LoopbackTransport, "through_host", through_host, create=True))
        patches.enter_context(mock.patch.object(LoopbackTransport, "message_thread", message_thread, create=True))
        patches.enter_context(mock.patch.object(buffers, "_PLAIN", (*buffers._PLAIN, Cuda)))
        yield request.param
