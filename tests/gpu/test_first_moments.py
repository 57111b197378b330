"""The pull of Adam's first moments, and clipping by the mean's norm, on the fake device."""

from __future__ import annotations

from collections import Counter
from contextlib import nullcontext

import pytest
import torch
from torch import Tensor, nn

from decent_opt import Decentralized
from decent_opt.testing import run_ranks
from decent_opt.worker import clip_grad
from tests.gpu.fake import Log, Mode, catch_up, to_cuda
from tests.gpu.test_fake import path as path

SIZE, STEPS, FIRST_STEPS, WAITING_ROUNDS = 300, 9, 2, 4


def train(rank: int, device: str, pull: float, lr_there: bool = False) -> tuple[Tensor, Tensor, Counter[str]]:
    """First moments; the last norm over the own one; and what the host waited for while messages were hidden."""
    move = to_cuda if device == "cuda" else torch.clone
    generator, stops = torch.Generator().manual_seed(rank), Counter[str]()
    with Mode() if device == "cuda" else nullcontext():
        parameters = [nn.Parameter(move(torch.full((SIZE,), 0.01))) for _ in range(2)]
        lr = move(torch.tensor(0.01)) if lr_there else 0.01
        base = torch.optim.AdamW(parameters, lr=lr, capturable=lr_there)
        optimizer = Decentralized(base, momentum_pull=pull, waiting_rounds=WAITING_ROUNDS)
        for step in range(STEPS):
            gradients = torch.randn(2, SIZE, generator=generator)
            parameters[0].grad, parameters[1].grad = map(move, gradients)
            catch_up()
            log = Log.begin()
            norm = optimizer.clip_grad_norm_(parameters, 1.0)
            optimizer.step()
            optimizer.param_groups[0]["lr"] *= 0.9  # a tensor in place, as by a scheduler
            if step >= WAITING_ROUNDS:
                stops += log.stops
        if pull:  # the norm is smoothed, and so stored, this early only if the patch of FIRST_STEPS took effect
            assert "decent_gradient_norm" in optimizer.state[parameters[0]]
        optimizer.close()
        moments = torch.cat([optimizer.state[p]["exp_avg"] for p in parameters])
    return moments.cpu(), norm.cpu() / gradients.norm(), stops


@pytest.mark.long
@pytest.mark.parametrize("lr_there", [False, True])
@pytest.mark.parametrize("path", ["host"], indirect=True)
def test_both_are_as_on_the_cpu_and_the_host_does_not_wait(
    path: str, lr_there: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(clip_grad, "FIRST_STEPS", FIRST_STEPS)
    alone, expected = (run_ranks(train, 2, "loopback", ("cpu", pull)) for pull in (0.0, 0.4))
    found = run_ranks(train, 2, "loopback", ("cuda", 0.4, lr_there))
    for (moments, share, stops), (same, same_share, _) in zip(found, expected, strict=True):
        assert not stops
        torch.testing.assert_close((moments, share), (same, same_share), rtol=0, atol=1e-4)
        assert share < 0.98
    assert (found[0][0] - alone[0][0]).norm() > 0.5 * alone[0][0].norm()  # clipping alone changes them by a tenth
