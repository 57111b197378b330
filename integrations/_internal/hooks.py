"""Wrap the methods of one object, such as a DeepSpeed engine."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any


def call_around(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Make `owner.name(...)` call `wrapper(method, ...)` with the present method."""
    method = getattr(owner, name)

    @wraps(method)
    def call(*args: Any, **kwargs: Any) -> Any:
        return wrapper(method, *args, **kwargs)

    setattr(owner, name, call)


def call_before(owner: Any, name: str, hook: Callable[[], None]) -> None:
    """Make `owner.name(...)` call `hook()` first."""

    def wrapper(method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        hook()
        return method(*args, **kwargs)

    call_around(owner, name, wrapper)


def call_after(owner: Any, name: str, hook: Callable[[], None]) -> None:
    """Make `owner.name(...)` call `hook()` before it returns."""

    def wrapper(method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        result = method(*args, **kwargs)
        hook()
        return result

    call_around(owner, name, wrapper)
