"""The launcher tells a step that trains from one that only creates the optimizer's state."""

from __future__ import annotations

import pytest
import torch

from decent_opt.monitoring.optimizer_steps import has_gradient


@pytest.mark.parametrize(
    ("gradient", "trains"),
    [(None, False), (torch.zeros(2), False), (torch.empty(2, device="meta"), False), (torch.tensor([0.0, 1e-9]), True)],
    ids=["none", "zeros", "meta", "nonzero"],
)
def test_only_a_nonzero_gradient_counts_as_training(gradient: torch.Tensor | None, trains: bool) -> None:
    parameter = torch.nn.Parameter(torch.empty(2, device="cpu" if gradient is None else gradient.device))
    parameter.grad = gradient
    assert has_gradient(torch.optim.SGD([parameter], lr=0.1)) == trains
