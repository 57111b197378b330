"""A decorator that keeps `torch.compile` from tracing a round's communication, which would hang."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, wraps
from typing import ParamSpec, TypeVar

import torch

_P = ParamSpec("_P")
_R = TypeVar("_R")


def untraced(function: Callable[_P, _R]) -> Callable[_P, _R]:
    """Apply `torch.compiler.disable` to a function lazily, at its first call.

    Applying it eagerly would import the compiler, which takes seconds.
    """

    @wraps(function)
    def call(*args: _P.args, **kwargs: _P.kwargs) -> _R:
        return _disabled(function)(*args, **kwargs)

    return call


@cache
def _disabled(function: Callable[_P, _R]) -> Callable[_P, _R]:
    disabled: Callable[_P, _R] = torch.compiler.disable(function)
    return disabled
