"""Optimizers that decent-opt does not know by their class."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor


class Base(torch.optim.Optimizer):
    """Gradient descent; a subclass keeps something besides."""

    def __init__(self, params: Any, lr: float = 0.1) -> None:
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        for group in self.param_groups:
            for p in group["params"]:
                if p.grad is not None:
                    self.move(p, self.state[p], group["lr"])

    def move(self, p: Tensor, state: dict[str, Any], lr: float) -> None:
        p.sub_(lr * p.grad)


class ScheduleFree(Base):
    """arXiv 2405.15682: y holds the gradient's place, the answer is the mean of all z."""

    def move(self, p: Tensor, state: dict[str, Any], lr: float) -> None:
        state["count"], z = state.get("count", 0) + 1, state.setdefault("fast", p.clone())
        x = (p - 0.1 * z) / 0.9
        z.sub_(lr * p.grad)
        p.copy_(0.1 * z + 0.9 * x.lerp(z, 1 / state["count"]))
