"""A decorator that keeps `torch.compile` from tracing a round's communication, which would hang."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps

import torch


def untraced[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Apply `torch.compiler.disable` to a function lazily, at its first call.

    Applying it eagerly would import the compiler, which takes seconds.
    """
    disabled: Callable[P, R] | None = None

    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        nonlocal disabled
        if disabled is None:
            disabled = torch.compiler.disable(function)
        return disabled(*args, **kwargs)

    # Dynamo counts recompilations per code object, so wrappers that shared one would exceed its limit together.
    call.__code__ = call.__code__.replace()
    return wraps(function)(call)
