"""Tell each model that trains with `sparse` when the script steps, discards gradients or loads a checkpoint.

The hooks are process-wide, because an engine does not know the script's optimizers, and because methods that are
replaced on a module would break its copies and pickles.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextvars import ContextVar
from functools import wraps
from typing import Any, Protocol
from weakref import WeakSet, ref

import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from decent_opt._compile import untraced
from decent_opt._patching import add_global_hook, once, patch
from decent_opt._private_api import SPARSE
from decent_opt.collectives.sparse.usage import GradientUsage


class Listener(Protocol):
    """Receives the events of all optimizers and modules, and ignores those of other models."""

    usage: GradientUsage

    def before_step(self, optimizer: Optimizer, scaler: Any, claimed: set[torch.Tensor]) -> None: ...

    def after_step(self, optimizer: Optimizer) -> None: ...

    def on_zero_grad(self, owner: Optimizer | nn.Module) -> None: ...

    def on_load(self, owner: Optimizer | nn.Module) -> None: ...


_listeners: WeakSet[Listener] = WeakSet()
_lock = threading.Lock()  # Horovod connects on a thread.
_scaler: ContextVar[Any] = ContextVar("scaler", default=None)  # whose `step` is running


def subscribe(listener: Listener) -> None:
    """Pass all events to a listener, for as long as it lives."""
    with _lock:
        _install_hooks()
        _listeners.add(listener)


def unsubscribe(listener: Listener) -> None:
    """Stop passing events to a listener."""
    with _lock:
        _listeners.discard(listener)


@once
def _install_hooks() -> None:
    """Register the hooks."""
    add_global_hook(register_optimizer_step_pre_hook, _before_step)
    for path, cls in (("torch.optim.Optimizer", Optimizer), ("torch.nn.Module", nn.Module)):
        patch(path, zero_grad=_reported(cls.zero_grad, "on_zero_grad"))
        patch(path, load_state_dict=_reported(cls.load_state_dict, "on_load"))
    scaler_step = torch.amp.GradScaler.step

    @wraps(scaler_step)
    def step(scaler: Any, *args: Any, **kwargs: Any) -> Any:
        token = _scaler.set(scaler if scaler.is_enabled() else None)
        try:
            return scaler_step(scaler, *args, **kwargs)
        finally:
            _scaler.reset(token)

    patch("torch.amp.GradScaler", step=step)


@untraced
def _before_step(optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    SPARSE.check(optimizer, _scaler.get())
    hooks = optimizer._optimizer_step_post_hooks
    if _listeners and _after_step not in hooks.values():
        # First, because other hooks copy the new weights, for a moving average or back to the GPU.
        hooks.move_to_end(optimizer.register_step_post_hook(_after_step).id, last=False)
        if type(optimizer).zero_grad is not Optimizer.zero_grad:  # It may not call torch's, as in the fused Adams.
            zero_grad = _reported(type(optimizer).zero_grad, "on_zero_grad")
            reference = ref(optimizer)
            vars(optimizer).setdefault("zero_grad", lambda *args, **kwargs: zero_grad(reference(), *args, **kwargs))
    closure = args[1] if len(args) > 1 else kwargs.get("closure")
    if not callable(closure):
        _notify("before_step", optimizer, _scaler.get(), set())
        return None

    def compute_gradients() -> Any:
        loss = closure()
        _notify("before_step", optimizer, _scaler.get(), set())
        return loss

    if len(args) > 1:
        return (optimizer, compute_gradients, *args[2:]), kwargs
    return args, kwargs | {"closure": compute_gradients}


def _after_step(optimizer: Optimizer, *_: object) -> None:
    _notify("after_step", optimizer)


def _reported(method: Callable[..., Any], event: str) -> Callable[..., Any]:
    @wraps(method)
    def call(owner: object, *args: Any, **kwargs: Any) -> Any:
        result = method(owner, *args, **kwargs)
        _notify(event, owner)
        return result

    return call


@untraced
def _notify(event: str, *arguments: object) -> None:
    with _lock:
        listeners = sorted(_listeners, key=lambda listener: -listener.usage.exchanged_at)
    for listener in listeners:
        getattr(listener, event)(*arguments)
