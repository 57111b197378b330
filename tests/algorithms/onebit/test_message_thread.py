"""The 1-bit sync encodes in a background thread, and any code that changes parameters waits for that thread."""

from __future__ import annotations

import threading
import time
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor, nn

from decent_opt import Decentralized
from decent_opt.algorithms.onebit.exchange import OneBitExchange
from decent_opt.buckets.fused_ops import CpuSignOps
from decent_opt.communication.message_thread import MessageThread
from decent_opt.config.presets import ONEBIT_GOSSIP
from decent_opt.native.cpu import available
from decent_opt.testing import RankPool, seeded

N, STEPS = 3, 6
MESSAGE_THREAD = "decent_opt messages"  # the name of the thread


def train(rank: int, slowly: bool, rule: dict[str, Any]) -> list[Tensor]:
    """Parameters after each step; between steps all that changes parameters for a while is called."""
    encode = CpuSignOps.encode
    slowed_threads = []

    def late(*arguments: Any, **options: Any) -> Tensor | None:
        copies = arguments[4]
        if copies:  # this call reads the parameters; a reducer encodes its mean without copies
            slowed_threads.append(threading.current_thread().name)
        time.sleep(0.05)
        return encode(*arguments, **options)

    with mock.patch.object(CpuSignOps, "encode", late if slowly else encode):
        with seeded(0):
            model = nn.Linear(40, 30)
        optimizer = Decentralized(torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9), model=model, **rule)
        data, found = torch.Generator().manual_seed(rank), []
        for step in range(STEPS):
            optimizer.zero_grad()
            model(torch.randn(8, 40, generator=data)).square().mean().backward()
            optimizer.step()
            if step == 2:
                with optimizer.averaged():
                    pass
            elif step == 3:
                optimizer.consensus_()
            found.append(torch.cat([p.detach().reshape(-1) for p in model.parameters()]))
        optimizer.close()
    if slowly:
        assert MESSAGE_THREAD in slowed_threads
    return found


@pytest.mark.skipif(not available(), reason="no compiled code on this machine")
@pytest.mark.parametrize("rule", [{"algorithm": "onebit"}, dict(ONEBIT_GOSSIP)], ids=["global model", "gossip"])
def test_slow_encoder_is_bit_exact(ranks: RankPool, rule: dict[str, Any]) -> None:
    for slow, fast in zip(ranks.run(train, N, (True, rule)), ranks.run(train, N, (False, rule)), strict=True):
        assert all(torch.equal(a, b) for a, b in zip(slow, fast, strict=True))


def train_adam(rank: int, slowly: bool, inference: bool = False) -> list[Tensor]:
    """Parameters and moments after each step; between steps beta2 changes, and a moment that was kept is edited."""
    send = OneBitExchange.send
    slowed_threads = []

    def late(*arguments: Any) -> Any:
        slowed_threads.append(threading.current_thread().name)
        time.sleep(0.05)
        return send(*arguments)

    with mock.patch.object(OneBitExchange, "send", late if slowly else send):
        with seeded(0):
            model = nn.Linear(40, 30)
        base = torch.optim.AdamW(model.parameters(), lr=0.01)
        optimizer = Decentralized(base, model=model, algorithm="onebit", waiting_rounds=1)
        data, found = torch.Generator().manual_seed(rank), []
        for step in range(10):  # second moments are sent in the 4th and the 8th
            optimizer.zero_grad()
            model(torch.randn(8, 40, generator=data)).square().mean().backward()
            with torch.inference_mode(inference):
                optimizer.step()
                entries = base.state[model.weight]
                found += [
                    tensor.detach().clone() for tensor in (model.weight, entries["exp_avg"], entries["exp_avg_sq"])
                ]
                if step == 5:
                    entries["exp_avg"].zero_()
            time.sleep(0 if slowly else 0.05)
            base.param_groups[0]["betas"] = 0.9, 1 - 1 / (step + 3)
        optimizer.close()
    if slowly:
        # The first round blocks and sends from the training thread. The other nine are overlapped.
        assert slowed_threads == [threading.current_thread().name] + [MESSAGE_THREAD] * 9
    return found


@pytest.mark.skipif(not available(), reason="only compiled code encodes on the message thread")
@pytest.mark.parametrize("inference", [pytest.param(False, marks=pytest.mark.long), True])
def test_slow_thread_is_bit_exact_with_adam(ranks: RankPool, inference: bool) -> None:
    for slow, fast in zip(ranks.run(train_adam, N, (True, inference)), ranks.run(train_adam, N, (False,)), strict=True):
        assert all(torch.equal(a, b) for a, b in zip(slow, fast, strict=True))


def test_call_from_message_thread_runs_inline() -> None:
    thread = MessageThread()
    assert thread(lambda: thread(lambda: 5).result(timeout=5)).result(timeout=10) == 5
    thread.close()
