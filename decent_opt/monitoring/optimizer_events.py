"""The one owner of process-wide hooks on optimizers. It passes their events to all methods in a fixed order.

    event            listener's arguments      when
    create           optimizer                 it has its parameter groups; a subclass's constructor is still running
    before_step      optimizer, has_closure    `step` begins, before the optimizer's own hooks
    before_update    optimizer                 after those hooks and the closure, so the gradients are complete
    after_update     optimizer                 the weights are updated, and no other hook has seen them
    after_step       optimizer                 `step` ends, after the optimizer's own hooks
    zero_grad        optimizer or module       it is about to clear its gradients
    load             optimizer                 it has loaded a state
    load_weights     module                    likewise

Steps nest: a container reports its step around those of its members, and torch may report a subclass's step twice.
The hooks are process-wide because an engine does not know the script's optimizers, and because methods that are
replaced on a module would break its copies and pickles. An event costs nothing until it has a listener.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextvars import ContextVar
from enum import IntEnum
from functools import partial, wraps
from typing import Any, Literal, NamedTuple, get_args
from weakref import ref

import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from decent_opt._compile import untraced
from decent_opt._patching import add_global_hook, on_revert, once, patch
from decent_opt._private_api import OPTIMIZER_UPDATES

Event = Literal[
    "create",
    "before_step",
    "before_update",
    "after_update",
    "after_step",
    "zero_grad",
    "load",
    "load_weights",
]
Arguments = tuple[tuple[Any, ...], dict[str, Any]]
"""The positional and keyword arguments of `step`. The first is the optimizer."""


class Order(IntEnum):
    """The order in which listeners get each event, whichever of them has subscribed first."""

    LAUNCHER = 1  # It may refuse this step.
    MONITORING = 2  # It must count a step before a method starts at its end.
    METHOD = 3


class ScaledStep(NamedTuple):
    """A running call of `GradScaler.step`."""

    scaler: torch.amp.GradScaler
    optimizer: Optimizer


_listeners: dict[str, list[tuple[int, Callable[..., None]]]] = {event: [] for event in get_args(Event)}
_scaled_step: ContextVar[ScaledStep | None] = ContextVar("scaled_step", default=None)


def subscribe(event: Event, order: Order, listener: Callable[..., None]) -> None:
    """Call a function at an event of every optimizer, until `revert_patches`."""
    _install_hooks()
    if not _listeners[event]:
        on_revert(lambda: _listeners.update({event: []}))
        _patch_methods(event)
    # A new list, because a listener may subscribe another.
    _listeners[event] = sorted([*_listeners[event], (order.value, listener)], key=lambda entry: entry[0])


def members_of(optimizer: Optimizer) -> list[Optimizer]:
    """Return the optimizers that a container or a wrapper holds, alone or in a list or a dict."""
    if type(optimizer).__module__.startswith("torch.optim."):  # It has none, but may refer to its own container.
        return []
    found: list[object] = []
    for name, value in vars(optimizer).items():
        if name != "state":
            items = list(value.values()) if isinstance(value, Mapping) else value
            found += items if isinstance(items, list | tuple) else [items]
    return list(dict.fromkeys(one for one in found if isinstance(one, Optimizer) and one is not optimizer))


@once
def follow_scalers() -> None:
    """Make `scaled_step` work."""
    original = torch.amp.GradScaler.step

    @wraps(original)
    def step(scaler: torch.amp.GradScaler, optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
        token = _scaled_step.set(ScaledStep(scaler, optimizer) if scaler.is_enabled() else None)
        try:
            return original(scaler, optimizer, *args, **kwargs)
        finally:
            _scaled_step.reset(token)

    patch("torch.amp.GradScaler", step=step)


def scaled_step() -> ScaledStep | None:
    """Return the call of an enabled `GradScaler` that is stepping now, if any."""
    return _scaled_step.get()


def closure_in(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Callable[[], Any] | None:
    """Return the closure among the arguments of a step hook, which begin with the optimizer."""
    closure = args[1] if len(args) > 1 else kwargs.get("closure")
    return closure if callable(closure) else None


def with_closure(args: tuple[Any, ...], kwargs: dict[str, Any], closure: Callable[[], Any]) -> Arguments:
    """Return the result with which a step pre-hook replaces the closure."""
    return ((args[0], closure, *args[2:]), kwargs) if len(args) > 1 else (args, kwargs | {"closure": closure})


def after_closure(action: Callable[[], None], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Arguments:
    """Run an action now, or return the arguments of a step whose closure runs it."""
    if (closure := closure_in(args, kwargs)) is None:
        action()
        return args, kwargs

    def compute_gradients() -> Any:
        loss = closure()
        action()
        return loss

    return with_closure(args, kwargs, compute_gradients)


@once
def _install_hooks() -> None:
    add_global_hook(register_optimizer_step_pre_hook, _before_step)
    add_global_hook(register_optimizer_step_post_hook, _after_step)


def _patch_methods(event: Event) -> None:
    for own_event, path, owner, name in (
        ("create", "torch.optim.Optimizer", Optimizer, "__init__"),
        ("zero_grad", "torch.optim.Optimizer", Optimizer, "zero_grad"),
        ("zero_grad", "torch.nn.Module", nn.Module, "zero_grad"),
        ("load", "torch.optim.Optimizer", Optimizer, "load_state_dict"),
        ("load_weights", "torch.nn.Module", nn.Module, "load_state_dict"),
    ):
        if own_event == event:
            patch(path, **{name: _reported(getattr(owner, name), event)})


def _reported(method: Callable[..., Any], event: Event) -> Callable[..., Any]:
    @wraps(method)
    def call(self: object, *args: Any, **kwargs: Any) -> Any:
        if event == "zero_grad":
            _notify(event, self)
            return method(self, *args, **kwargs)
        result = method(self, *args, **kwargs)
        _notify(event, self)
        return result

    return call


def _before_step(optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    _notify("before_step", optimizer, closure_in(args, kwargs) is not None)
    if _listeners["before_update"]:
        _follow_updates(optimizer)


@untraced
def _follow_updates(optimizer: Any) -> None:
    """Keep our hooks closest to the update, because the script's may clamp or copy the weights."""
    if _before_update not in getattr(optimizer, "_optimizer_step_pre_hooks", {}).values():
        OPTIMIZER_UPDATES.check(optimizer)
        optimizer.register_step_pre_hook(_before_update)
        optimizer._optimizer_step_post_hooks.move_to_end(optimizer.register_step_post_hook(_after_update).id, False)
        if type(optimizer).zero_grad is not Optimizer.zero_grad:  # It may not call torch's, as in the fused Adams.
            zero_grad = _reported(type(optimizer).zero_grad, "zero_grad")
            reference = ref(optimizer)
            vars(optimizer).setdefault("zero_grad", lambda *args, **kwargs: zero_grad(reference(), *args, **kwargs))
    hooks = optimizer._optimizer_step_pre_hooks
    hooks.move_to_end(next(key for key, hook in hooks.items() if hook is _before_update))


@untraced
def _before_update(optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Arguments:
    return after_closure(partial(_notify, "before_update", optimizer), args, kwargs)


def _after_update(optimizer: Optimizer, *_: object) -> None:
    _notify("after_update", optimizer)


def _after_step(optimizer: Optimizer, *_: object) -> None:
    _notify("after_step", optimizer)


def _notify(event: Event, *arguments: object) -> None:
    for _, listener in _listeners[event]:
        listener(*arguments)
