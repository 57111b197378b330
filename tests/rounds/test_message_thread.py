"""Signs at every step are encoded by a thread beside the training one: whoever changes parameters waits for it."""

from __future__ import annotations

import time
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor, nn

from decent_opt import Decentralized
from decent_opt.communication.message_thread import MessageThread
from decent_opt.config.default_exchange import DEFAULT_EXCHANGE
from decent_opt.gossip.passes import SignPasses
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


def test_a_call_of_the_thread_itself_is_done_at_once() -> None:
    thread = MessageThread()
    assert thread(lambda: thread(lambda: 5).result(timeout=5)).result(timeout=10) == 5
    thread.close()
