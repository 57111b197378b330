"""The step functions whose updates the look-ahead can extrapolate.

They only add to the weights. One that projects or clamps them, or overwrites them from a copy of its own, would undo
each look-ahead, and that would count as its next update. A subclass may do any of this, so only its call of the known
`step` is extrapolated.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial, wraps
from inspect import isfunction, unwrap
from typing import Any

from torch.optim import Optimizer

from decent_opt._patching import patch_subclass
from decent_opt.monitoring.optimizer_events import after_closure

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


def inherits_step(optimizer: Optimizer, base: type[Optimizer]) -> bool:
    """Return whether the optimizer's `step` is that of a base class, without any additions."""
    return unwrap(type(optimizer).step, stop=_is_foreign) is unwrap(base.step, stop=_is_foreign)


def follow_base_step(base: Any, before: Callable[[Optimizer], None], after: Callable[[Optimizer], None]) -> None:
    """Run two functions around each call of a class's `step` by a subclass. Idempotent."""
    if getattr(base.step, "is_followed", False):
        return
    is_hooked = getattr(base.step, "hooked", False)  # torch's wrapper runs the script's hooks, so it stays outside.
    update = base.step.__wrapped__ if is_hooked else base.step

    @wraps(update)
    def step(*args: Any, **kwargs: Any) -> Any:
        optimizer = args[0]
        if (own_base := additive_class(optimizer)) is None or inherits_step(optimizer, own_base):
            return update(*args, **kwargs)
        args, kwargs = after_closure(partial(before, optimizer), args, kwargs)
        result = update(*args, **kwargs)
        after(optimizer)
        return result

    vars(step).update(is_followed=True, hooked=is_hooked)
    patch_subclass("torch.optim.Optimizer", base, "step", Optimizer.profile_hook_step(step) if is_hooked else step)


def momentum_of(group: dict[str, Any]) -> float:
    """Return the current momentum of a parameter group. Adafactor has none by default."""
    return float(group["betas"][0] if "betas" in group else group.get("momentum") or group.get("beta1") or 0)


def _is_foreign(wrapper: Callable[..., Any]) -> bool:
    """Return whether a wrapper is neither torch's nor ours. `functools.wraps` overwrites its `__module__`."""
    return getattr(wrapper, "__globals__", {}).get("__name__", "").partition(".")[0] not in ("torch", "decent_opt")


@cache
def _additive_base(kind: type) -> type[Optimizer] | None:
    overridden: set[str] = set()
    for base in kind.__mro__:
        if base.__name__ in _ADDITIVE.get(base.__module__.partition(".")[0], ()):
            # Its `step` may call the methods that it adds to torch's, such as `update_step` in bitsandbytes.
            return None if overridden & set(dir(base)) - set(dir(Optimizer)) else base
        overridden.update(name for name, value in vars(base).items() if isfunction(value))
    return None
