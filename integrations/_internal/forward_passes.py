"""Tell the sharded collectives where a model's forward passes begin and end."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary, ref

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from decent_opt.exchange.replacements import Replacements
from decent_opt.exchange.sharded import ShardedCollectives


class _Follower:
    """Follows the outermost of nested calls. It keeps nothing alive: the parameters own the collectives."""

    def __init__(self, sharded: ShardedCollectives) -> None:
        self._sharded = ref(sharded)
        self._outermost: int | None = None  # the ID of the module that began the latest pass
        self._is_running = False

    def begin(self, module: nn.Module) -> None:
        if not self._is_running:
            self._outermost = id(module)
        if (sharded := self._sharded_for(module)) is not None:
            self._is_running = True
            sharded.begin_forward(torch.is_grad_enabled() and any(p.requires_grad for p in module.parameters()))

    def leave(self, module: nn.Module) -> None:
        if (sharded := self._sharded_for(module)) is not None:
            self._is_running = False
            sharded.leave_pass()

    def end(self, module: nn.Module) -> None:
        if (sharded := self._sharded_for(module)) is not None:
            sharded.end_pass(is_backward=False)

    def _sharded_for(self, module: nn.Module) -> ShardedCollectives | None:
        return self._sharded() if id(module) == self._outermost else None


# The hooks look their follower up, so that copies and pickles of a model have none.
_followers: WeakKeyDictionary[nn.Module, tuple[_Follower, list[RemovableHandle]]] = WeakKeyDictionary()


def follow_forward_passes(model: nn.Module, sharded: ShardedCollectives, replacements: Replacements) -> None:
    """Report each call of `model` to `sharded` instead of to any earlier collectives, until the undoing."""
    follower = _Follower(sharded)
    # A wrapper such as PEFT's generates by calling the model inside it.
    for module in (module for module in model.modules() if module is model or hasattr(type(module), "generate")):
        hooks = _followers[module][1] if module in _followers else _register_hooks(module)
        _followers[module] = follower, hooks
        replacements.on_undo(partial(_remove_hooks, module, follower))


def _register_hooks(module: nn.Module) -> list[RemovableHandle]:
    return [
        module.register_forward_pre_hook(partial(_notify, _Follower.begin), prepend=True),
        module.register_forward_hook(partial(_notify, _Follower.leave), always_call=True),
        module.register_forward_hook(partial(_notify, _Follower.end)),
    ]


def _remove_hooks(module: nn.Module, follower: _Follower) -> None:
    if module in _followers and _followers[module][0] is follower:
        for hook in _followers.pop(module)[1]:
            hook.remove()


@torch.compiler.disable
def _notify(method: Callable[[_Follower, nn.Module], None], module: nn.Module, *_: Any) -> None:
    if module in _followers:
        method(_followers[module][0], module)
