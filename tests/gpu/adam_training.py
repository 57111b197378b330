"""An AdamW run with momentum correction and clipping, on the CPU or the fake CUDA device."""

from __future__ import annotations

from collections import Counter
from contextlib import nullcontext

import torch
from torch import Tensor, nn

from decent_opt import Decentralized
from tests.gpu.fake import Log, Mode, catch_up, to_cuda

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
