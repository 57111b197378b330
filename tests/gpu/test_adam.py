"""On a GPU, the correction of Adam's second moment matches the CPU without host synchronization."""

from __future__ import annotations

import pytest
import torch
from emulated_gpu.checks import counted
from torch import Tensor, nn

from decent_opt.local_steps.adam.local_correction import correct_second_moment_, note_before_step

pytestmark = pytest.mark.gpu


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
