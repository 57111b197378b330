"""Tell the sharded collectives where a model's forward passes begin and end."""

from __future__ import annotations

from typing import Any
from weakref import WeakKeyDictionary, ref

import torch
from torch import nn

from decent_opt._compile import untraced
from decent_opt.algorithms.sharded.collectives import ShardedCollectives

# The hooks are plain functions, so that copies and pickles of a model do not include its collectives. The parameters
# keep those alive.
_followers: WeakKeyDictionary[nn.Module, ref[ShardedCollectives]] = WeakKeyDictionary()


def follow_forward_passes(model: nn.Module, sharded: ShardedCollectives) -> None:
    """Report each call of `model` to `sharded`, instead of to any earlier collectives."""
    if model not in _followers:
        model.register_forward_pre_hook(_begin, prepend=True)
        model.register_forward_hook(_leave, always_call=True)
        model.register_forward_hook(_end)
    _followers[model] = ref(sharded)


@untraced
def _begin(model: nn.Module, *_: Any) -> None:
    if (sharded := _follower_of(model)) is not None:
        sharded.begin_forward(is_training=model.training and torch.is_grad_enabled())


@untraced
def _leave(model: nn.Module, *_: Any) -> None:
    if (sharded := _follower_of(model)) is not None:
        sharded.leave_pass()


@untraced
def _end(model: nn.Module, *_: Any) -> None:
    if (sharded := _follower_of(model)) is not None:
        sharded.end_pass(is_backward=False)


def _follower_of(model: nn.Module) -> ShardedCollectives | None:
    return _followers[model]() if model in _followers else None
