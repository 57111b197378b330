"""A decorator that keeps `torch.compile` from tracing a round's communication, which would hang."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, wraps

import torch


def untraced[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Apply `torch.compiler.disable` to a function lazily, at its first call.

    Applying it eagerly would import the compiler, which takes seconds.
    """

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        return _disabled(function)(*args, **kwargs)

    return call


@cache
def _disabled[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    disabled: Callable[P, R] = torch.compiler.disable(function)
    return disabled
