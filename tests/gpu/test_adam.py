"""On a GPU, clipping and the corrections of Adam's moments match the CPU without host synchronization."""

from __future__ import annotations

from collections import Counter

import pytest
import torch
from emulated_gpu.checks import counted
from torch import Tensor, nn

from decent_opt import Decentralized
from decent_opt.algorithms.adam.local_correction import correct_second_moment_, note_before_step
from decent_opt.testing import run_ranks
from decent_opt.worker import clip_grad

pytestmark = pytest.mark.gpu
SIZE, STEPS, FIRST_STEPS, WAITING_ROUNDS = 300, 9, 2, 4


def train(rank: int, device: str, pull: float, capturable: bool = False) -> tuple[Tensor, Tensor, Counter[str]]:
    """Return the first moments, the last clipping norm over the local norm, and the overlapped steps' host syncs."""
    parameters = [nn.Parameter(torch.full((SIZE,), 0.01, device=device)) for _ in range(2)]
    lr = torch.tensor(0.01, device=device) if capturable else 0.01
    base = torch.optim.AdamW(parameters, lr, capturable=capturable)
    optimizer = Decentralized(base, algorithm="onebit", momentum_pull=pull, waiting_rounds=WAITING_ROUNDS)
    generator = torch.Generator().manual_seed(rank)
    syncs = Counter[str]()
    for step in range(STEPS):
        gradients = torch.randn(2, SIZE, generator=generator)
        parameters[0].grad, parameters[1].grad = gradients.to(device, copy=True)
        if device == "cuda":
            torch.cuda.synchronize()
        with counted() as counts:
            norm = optimizer.clip_grad_norm_(parameters, 1.0)
            optimizer.step()
            optimizer.param_groups[0]["lr"] *= 0.9  # in place if it is a tensor, as by a scheduler
        if step >= WAITING_ROUNDS:
            syncs += counts.syncs
    if pull:  # The norm is smoothed, and so stored, this early only if the patch of FIRST_STEPS took effect.
        assert "decent_gradient_norm" in optimizer.state[parameters[0]]
    optimizer.close()
    moments = torch.cat([optimizer.state[p]["exp_avg"] for p in parameters])
    return moments.cpu(), norm.cpu() / gradients.norm(), syncs


@pytest.mark.long
@pytest.mark.parametrize("capturable", [False, True])
def test_momentum_correction_and_clipping(capturable: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clip_grad, "FIRST_STEPS", FIRST_STEPS)
    uncorrected, expected = (run_ranks(train, 2, "loopback", ("cpu", pull)) for pull in (0.0, 0.4))
    found = run_ranks(train, 2, "loopback", ("cuda", 0.4, capturable))
    for (moments, ratio, syncs), on_cpu in zip(found, expected, strict=True):
        assert not syncs
        torch.testing.assert_close((moments, ratio), on_cpu[:2], rtol=0, atol=1e-4)
        assert ratio < 0.98
    # Clipping alone changes the moments by a tenth.
    assert (found[0][0] - uncorrected[0][0]).norm() > 0.5 * uncorrected[0][0].norm()


def correct_second_moments(device: str, count: int) -> tuple[list[int], list[Tensor]]:
    """Return the launches of each correction, and the second moments. On a GPU, the step counts are there too."""
    parameters = [nn.Parameter(torch.ones(6, device=device)) for _ in range(count)]
    lr = torch.tensor(1e-3, device=device)
    optimizer = torch.optim.AdamW(parameters, lr, betas=(0.8, 0.95), capturable=device == "cuda")
    launches = []
    for step, gradient in enumerate(torch.randn(6, 6, generator=torch.Generator().manual_seed(0)) + 0.3):
        for parameter in parameters:
            parameter.grad = gradient.to(device, copy=True)
        note_before_step(optimizer)
        optimizer.step()
        overflow = torch.zeros((), device=device) if step == 5 else None
        torch.cuda.synchronize()
        with counted() as counts:
            correct_second_moment_(optimizer, 3, overflow)
        assert not counts.syncs
        launches.append(counts.launches)
    return launches, [optimizer.state[p]["exp_avg_sq"].cpu() for p in parameters]


@pytest.mark.emulated
def test_launches_of_second_moment_correction_do_not_grow_with_the_parameters() -> None:
    two, _ = correct_second_moments("cuda", 2)
    nine, moments = correct_second_moments("cuda", 9)
    assert two[2:] == nine[2:]  # Before that, the host does not know that all step counts are equal.
    assert nine[4] < 20
    torch.testing.assert_close(moments, correct_second_moments("cpu", 9)[1])
