"""Signs at every step are encoded by a thread beside the training one: whoever changes parameters waits for it.

So does whoever uses Adam's moments, which it pulls and averages.
"""

from __future__ import annotations

import threading
import time
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor, nn

from decent_opt import Decentralized
from decent_opt.communication.message_thread import MessageThread
from decent_opt.config.default_exchange import DEFAULT_EXCHANGE
from decent_opt.gossip.common import CommonGossip
from decent_opt.gossip.passes import SignPasses
from decent_opt.integrations.ddp import GossipState
from decent_opt.native.calls import available
from decent_opt.testing import RankPool, seeded

N, STEPS = 3, 6


def train(rank: int, slowly: bool, rule: dict[str, Any]) -> list[Tensor]:
    """Parameters after each step; between steps all that changes parameters for a while is called."""
    encode = SignPasses.send

    def late(*arguments: Any, **options: Any) -> Tensor | None:
        time.sleep(0.05)
        return encode(*arguments, **options)

    with mock.patch.object(SignPasses, "send", late if slowly else encode):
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
    return found


@pytest.mark.skipif(not available(), reason="no compiled code on this machine")
@pytest.mark.parametrize("rule", [{}, dict(DEFAULT_EXCHANGE)], ids=["a common model", "neighbours"])
def test_a_slow_encoder_changes_no_bit(ranks: RankPool, rule: dict[str, Any]) -> None:
    for slow, fast in zip(ranks.run(train, N, (True, rule)), ranks.run(train, N, (False, rule)), strict=True):
        assert all(torch.equal(a, b) for a, b in zip(slow, fast, strict=True))


def train_adam(rank: int, in_thread: bool, hooks: bool = False) -> tuple[list[Tensor], bool]:
    """Parameters and moments after each step, and whether a slow thread has pulled them."""
    pull, update, threads = SignPasses.pull_late, CommonGossip.update_moments, set()

    def noted(*arguments: Any) -> None:
        threads.add(threading.current_thread())
        pull(*arguments)

    def late(gossip: CommonGossip) -> None:
        time.sleep(0.05 * (threading.current_thread() is not threading.main_thread()))
        update(gossip)

    with mock.patch.object(SignPasses, "pull_late", noted), mock.patch.object(CommonGossip, "update_moments", late):
        with seeded(0):
            model = nn.Linear(40, 30)
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
        if hooks:
            rounds = GossipState(optimizer, waiting_rounds=1).rounds
        else:
            optimizer = Decentralized(optimizer, model=model, waiting_rounds=1)
            rounds = optimizer.rounds
            rounds.replica.guards_state = in_thread
        data, found = torch.Generator().manual_seed(rank), []
        for step in range(10):  # second moments are averaged after the 4th and the 8th
            optimizer.zero_grad()
            model(torch.randn(8, 40, generator=data)).square().mean().backward()
            if not hooks:
                found.append(optimizer.clip_grad_norm_(model.parameters(), 0.01))
            optimizer.step()
            if step == 4:
                optimizer.state[model.weight]["exp_avg"].zero_()
            elif step == 8:
                found += [optimizer.state[model.weight][name].clone() for name in ("exp_avg", "exp_avg_sq")]
            found.append(model.weight.detach().clone())
        rounds.close()
    return found, threads != {threading.main_thread()}


@pytest.mark.skipif(not available(), reason="no compiled code on this machine")
def test_moments_that_a_slow_thread_pulls_are_the_same_to_the_bit(ranks: RankPool) -> None:
    slow, at_once = (ranks.run(train_adam, N, (in_thread,)) for in_thread in (True, False))
    for (ours, in_thread), (theirs, in_thread_too) in zip(slow, at_once, strict=True):
        assert (in_thread, in_thread_too) == (True, False)
        assert all(torch.equal(a, b) for a, b in zip(ours, theirs, strict=True))


@pytest.mark.skipif(not available(), reason="no compiled code on this machine")
def test_the_thread_leaves_the_moments_of_an_optimizer_with_hooks_alone(ranks: RankPool) -> None:
    assert not any(in_thread for _, in_thread in ranks.run(train_adam, N, (True, True)))


def test_a_call_of_the_thread_itself_is_done_at_once() -> None:
    thread = MessageThread()
    assert thread(lambda: thread(lambda: 5).result(timeout=5)).result(timeout=10) == 5
    thread.close()
