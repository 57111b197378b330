"""Make Accelerate clip gradients as under DDP, where `max_norm` applies to the mean gradient of all workers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from weakref import ref

from accelerate import Accelerator

from decent_opt.optim import Decentralized
from decent_opt.worker.clip_grad import estimates_mean, listed


def clip_for_mean(accelerator: Accelerator, optimizer: Decentralized) -> None:
    """Redirect `accelerator.clip_grad_norm_` to `optimizer.clip_grad_norm_` for this optimizer's parameters."""
    if not isinstance(accelerator.clip_grad_norm_, _Clip):
        accelerator.clip_grad_norm_ = _Clip(accelerator)
    # The newest optimizer takes precedence, because the same model may be trained again.
    accelerator.clip_grad_norm_.optimizers.insert(0, ref(optimizer))


def wrap_clipping(accelerator: Accelerator, wrapper: Callable[[Callable[..., Any]], Callable[..., Any]]) -> None:
    """Decorate the function that `clip_for_mean` has installed. A later call replaces the decorator."""
    accelerator.clip_grad_norm_.wrapper = wrapper


class _Clip:
    """A replacement for `Accelerator.clip_grad_norm_`.

    It holds only weak references to the optimizers, and copies and pickles of it hold none.
    """

    wrapper: Callable[[Callable[..., Any]], Callable[..., Any]] = staticmethod(lambda clip: clip)

    def __init__(self, accelerator: Accelerator) -> None:
        self.accelerator = accelerator
        self.optimizers = list[ref[Decentralized]]()

    def __getstate__(self) -> dict[str, Any]:
        return {"accelerator": self.accelerator, "optimizers": []}

    def __call__(self, parameters: Any, max_norm: float, norm_type: float = 2) -> Any:
        return self.wrapper(self._clip)(parameters, max_norm, norm_type)

    def _clip(self, parameters: Any, max_norm: float, norm_type: float) -> Any:
        parameters = listed(parameters)
        for optimizer in (reference() for reference in self.optimizers):
            if optimizer is not None and norm_type == 2 and estimates_mean(optimizer.local_worker, parameters):
                self.accelerator.unscale_gradients()
                return optimizer.clip_grad_norm_(parameters, max_norm, norm_type)
        return type(self.accelerator).clip_grad_norm_(self.accelerator, parameters, max_norm, norm_type)
