"""The step functions whose updates the look-ahead can extrapolate.

They only add to the weights. One that projects or clamps them, or overwrites them from a copy of its own, would undo
each look-ahead, and that would count as its next update. A subclass may do any of this, so only its call of the known
`step` is extrapolated.
"""

from __future__ import annotations

from functools import cache
from inspect import isfunction
from typing import Any

from torch.optim import Optimizer

_BITSANDBYTES = ("Adam", "AdamW", "Lion", "PagedAdam", "PagedAdamW", "PagedLion")
_ADDITIVE = {
    "torch": {"SGD", "Adam", "AdamW", "Muon", "Adafactor"},
    "transformers": {"Adafactor"},
    "deepspeed": {"FusedAdam", "DeepSpeedCPUAdam", "FusedLion", "DeepSpeedCPULion"},
    "apex": {"FusedAdam", "FusedSGD"},
    "transformer_engine": {"FusedAdam", "FusedSGD"},
    "lion_pytorch": {"Lion"},
    "bitsandbytes": {name + bits for name in _BITSANDBYTES for bits in ("", "8bit", "32bit")},
    "torchao": {"_AdamW", *(name + bits for name in ("Adam", "AdamW") for bits in ("4bit", "8bit", "Fp8"))},
}


def additive_class(optimizer: Optimizer) -> type[Optimizer] | None:
    """Return the optimizer's class, or the base class, whose `step` is known to only add to the weights."""
    kind: type = type(optimizer)
    return None if getattr(optimizer, "master_weights", False) else _additive_base(kind)


def momentum_of(group: dict[str, Any]) -> float:
    """Return the current momentum of a parameter group. Adafactor has none by default."""
    return float(group["betas"][0] if "betas" in group else group.get("momentum") or group.get("beta1") or 0)


@cache
def _additive_base(kind: type) -> type[Optimizer] | None:
    overridden: set[str] = set()
    for base in kind.__mro__:
        if base.__name__ in _ADDITIVE.get(base.__module__.partition(".")[0], ()):
            # Its `step` may call the methods that it adds to torch's, such as `update_step` in bitsandbytes.
            return None if overridden & set(dir(base)) - set(dir(Optimizer)) else base
        overridden.update(name for name, value in vars(base).items() if isfunction(value))
    return None
