"""Make Accelerate clip gradients as under DDP, where `max_norm` applies to the mean gradient of all workers."""

from __future__ import annotations

from functools import partial
from typing import Any
from weakref import ref

from accelerate import Accelerator

from decent_opt.local_steps import scaled_steps
from decent_opt.optim import Decentralized


def clip_for_mean(accelerator: Accelerator, optimizer: Decentralized) -> None:
    """Make `accelerator.clip_grad_norm_` clip this optimizer's parameters like `optimizer.clip_grad_norm_`."""
    if not isinstance(accelerator.clip_grad_norm_, _Clip):
        accelerator.clip_grad_norm_ = _Clip(accelerator)
    accelerator.clip_grad_norm_.optimizers.append(ref(optimizer))


class _Clip:
    """A replacement for `Accelerator.clip_grad_norm_`.

    It holds only weak references to the optimizers, and copies and pickles of it hold none.
    """

    def __init__(self, accelerator: Accelerator) -> None:
        self.accelerator = accelerator
        self.optimizers = list[ref[Decentralized]]()

    def __getstate__(self) -> dict[str, Any]:
        return {"accelerator": self.accelerator, "optimizers": []}

    def __call__(self, parameters: Any, max_norm: float, norm_type: float = 2) -> Any:
        optimizers = filter(None, (reference() for reference in self.optimizers))
        workers = [one.local_worker.scaled_steps for one in optimizers if one.allreduce_worker is None]
        clip = partial(type(self.accelerator).clip_grad_norm_, self.accelerator)
        return scaled_steps.clip_for_mean(clip, workers, parameters, max_norm, norm_type)
