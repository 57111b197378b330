"""Step a base optimizer on behalf of its wrapper, with a closure or with the scaled gradients of a `GradScaler`."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, ClassVar, Protocol

import torch
from torch import Tensor

from decent_opt._compile import untraced
from decent_opt._signatures import signature

Closure = Callable[[], Any]


def called(closure: Closure) -> Closure:
    """Evaluate a closure now, and return a closure whose first call returns that loss without evaluating again.

    Local steps need the gradients before the base optimizer would call the closure.
    """
    with torch.enable_grad():
        losses = [closure()]
    return lambda: losses.pop() if losses else closure()


@untraced
def is_state_probe(optimizer: torch.optim.Optimizer, closure: Callable[[], Any] | None) -> bool:
    """Return whether this call of `step` only creates the optimizer's state, and is not a training step.

    If an optimizer has no state, `get_optimizer_state_dict` and `set_optimizer_state_dict` of
    torch.distributed.checkpoint step it once, with a learning rate of 0 and zero gradients, on one rank or on all. The
    first step of a learning rate warm-up on an empty batch looks the same, so this function inspects the call stack.
    """
    if closure is not None or optimizer.state:
        return False
    callers = (frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(sys._getframe()))
    if "torch.distributed.checkpoint.state_dict" not in callers:
        return False
    # This check comes last, because reading a learning rate from an accelerator synchronizes with it.
    rates = [group.get("lr") for group in optimizer.param_groups]
    return all(lr is not None and not float(lr) for lr in rates)


@dataclass
class Scaling:
    """The loss scale and the overflow flag that a GradScaler has set for the current step.

    An overflow may occur on one rank only, which must then skip its update but still count the step. If an optimizer
    has `_step_supports_amp_scaling`, the GradScaler always calls its `step`. Before that it sets `found_inf` on the
    optimizer, and also `grad_scale` if the gradients are still scaled.

    Attributes:
        grad_scale: the factor to divide the gradients by; None if they are already unscaled.
        found_inf: nonzero if a gradient of this rank is not finite; None without a GradScaler.
    """

    grad_scale: Tensor | None
    found_inf: Tensor | None

    @classmethod
    def of(cls, optimizer: torch.optim.Optimizer) -> Scaling:
        """Read the attributes that the GradScaler has set on an optimizer."""
        return cls(getattr(optimizer, "grad_scale", None), getattr(optimizer, "found_inf", None))

    @property
    def overflowed(self) -> bool:
        """Whether the update must be skipped. This synchronizes with the accelerator, as `GradScaler.step` does."""
        return self.found_inf is not None and bool(self.found_inf)

    def unscale_(self, parameters: Iterable[Tensor]) -> None:
        """Divide the gradients by the loss scale in place, unless they are already unscaled."""
        if self.grad_scale is None:
            return
        inverse = self.grad_scale.double().reciprocal().float()
        for parameter in parameters:
            if parameter.grad is not None:
                parameter.grad.mul_(inverse.to(parameter.grad.device))
        self.grad_scale = None


def scaled_step(optimizer: torch.optim.Optimizer, scaling: Scaling, parameters: Iterable[Tensor]) -> Any:
    """Step an optimizer on gradients that may be scaled, and skip the update if they have overflowed."""
    if getattr(optimizer, "_step_supports_amp_scaling", False):
        # Fused optimizers unscale and skip inside their kernel, without a host synchronization.
        optimizer.grad_scale = scaling.grad_scale  # type: ignore[attr-defined]
        optimizer.found_inf = scaling.found_inf  # type: ignore[attr-defined]
        try:
            return optimizer.step()
        finally:
            del optimizer.grad_scale, optimizer.found_inf  # type: ignore[attr-defined]
    scaling.unscale_(parameters)
    return None if scaling.overflowed else optimizer.step()


def needs_closure(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether an optimizer's `step` requires a closure, as that of LBFGS does."""
    closure = signature(optimizer.step).parameters.get("closure")
    return closure is not None and closure.default is closure.empty


class Wrapper(Protocol):
    """An optimizer that the script steps. Several of them may share a worker, and then only the last counts steps."""

    base: torch.optim.Optimizer
    counts_steps: ClassVar[bool]

    def step(self, closure: Closure | None = None) -> Any: ...
    def zero_grad(self) -> None: ...
