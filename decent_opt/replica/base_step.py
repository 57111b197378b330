"""Reach the `step` of a known optimizer class when a subclass extends it.

Step hooks enclose the subclass's whole `step`, which may also set the rate, or project the weights.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from inspect import unwrap
from typing import Any

from torch.optim import Optimizer

from decent_opt._patching import patch_subclass

Around = Callable[[type[Optimizer], Callable[..., Any], tuple[Any, ...], dict[str, Any]], Any]
"""Takes a class, its `step` and the arguments, which begin with the optimizer. It must call that `step`."""


def inherits_step(optimizer: Optimizer, base: type[Optimizer]) -> bool:
    """Return whether the optimizer's `step` is that of a base class, without any additions."""
    return unwrap(type(optimizer).step, stop=_is_foreign) is unwrap(base.step, stop=_is_foreign)


def enclose_base_step(base: Any, around: Around) -> None:
    """Pass each call of a class's `step` to a function. Idempotent."""
    enclosed_by = getattr(base.step, "enclosed_by", ())
    if around in enclosed_by:
        return
    is_hooked = getattr(base.step, "hooked", False)  # torch's wrapper runs the script's hooks, so it stays outside.
    update = base.step.__wrapped__ if is_hooked else base.step

    @wraps(update)
    def step(*args: Any, **kwargs: Any) -> Any:
        return around(base, update, args, kwargs)

    vars(step).update(enclosed_by=(*enclosed_by, around), hooked=is_hooked)
    patch_subclass("torch.optim.Optimizer", base, "step", Optimizer.profile_hook_step(step) if is_hooked else step)


def _is_foreign(wrapper: Callable[..., Any]) -> bool:
    """Return whether a wrapper is neither torch's nor ours. `functools.wraps` overwrites its `__module__`."""
    return getattr(wrapper, "__globals__", {}).get("__name__", "").partition(".")[0] not in ("torch", "decent_opt")
