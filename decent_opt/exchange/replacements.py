"""Replace methods and attributes of single objects, such as one engine, in a way that can be suspended and undone."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, NamedTuple

_ABSENT = object()


class _Change(NamedTuple):
    """An entry of an object's `__dict__`, with its values before and after the change."""

    namespace: dict[str, Any]
    name: str
    original: object
    replacement: object

    def apply(self) -> None:
        self.namespace[self.name] = self.replacement

    def revert(self) -> None:
        if self.namespace.get(self.name, _ABSENT) is not self.replacement:  # Someone else's later change must stay.
            return
        if self.original is _ABSENT:
            del self.namespace[self.name]
        else:
            self.namespace[self.name] = self.original


class Replacements:
    """A set of changes. Garbage collection never undoes them, because ranks would do so at different times.

    A wrapper that is suspended stays in place and calls the original, because others may have wrapped it in turn.

    Attributes:
        is_active: Whether the changes are neither suspended nor undone.
    """

    def __init__(self) -> None:
        self.is_active = True
        self._is_undone = False
        self._attributes: list[_Change] = []
        self._undo: list[Callable[[], None]] = []

    def set(self, owner: object, **attributes: object) -> None:
        """Set attributes of an instance, bypassing its `__setattr__`."""
        for name, value in attributes.items():
            self._attributes.append(_apply(owner, name, value))
            self.on_undo(self._attributes[-1].revert)

    def wrap(self, owner: object, name: str, wrapper: Callable[..., Any], always: bool = False) -> None:
        """Make `owner.name(...)` call `wrapper(method, ...)` with the present method.

        Args:
            always: Whether the wrapper also runs while the changes are suspended.
        """
        method = getattr(owner, name)

        @wraps(method)
        def call(*args: Any, **kwargs: Any) -> Any:
            if self.is_active or (always and not self._is_undone):
                return wrapper(method, *args, **kwargs)
            return method(*args, **kwargs)

        self.on_undo(_apply(owner, name, call).revert)

    def before(self, owner: object, name: str, hook: Callable[[], None], always: bool = False) -> None:
        """Make `owner.name(...)` call `hook()` first."""

        def wrapper(method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            hook()
            return method(*args, **kwargs)

        self.wrap(owner, name, wrapper, always)

    def after(self, owner: object, name: str, hook: Callable[[], None], always: bool = False) -> None:
        """Make `owner.name(...)` call `hook()` before it returns."""

        def wrapper(method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            result = method(*args, **kwargs)
            hook()
            return result

        self.wrap(owner, name, wrapper, always)

    def on_undo(self, callback: Callable[[], None]) -> None:
        """Call a function in `undo`, for instance to remove a hook."""
        self._undo.append(callback)

    def suspend(self) -> None:
        """Let the objects behave as before the changes, until `resume`."""
        self.is_active = False
        for change in reversed(self._attributes):
            change.revert()

    def resume(self) -> None:
        """Apply the changes again."""
        self.is_active = True
        for change in self._attributes:
            change.apply()

    def undo(self) -> None:
        """Restore the objects, latest change first, and forget them."""
        self.is_active = False
        self._is_undone = True
        self._attributes.clear()
        while self._undo:
            self._undo.pop()()


def _apply(owner: object, name: str, value: object) -> _Change:
    change = _Change(vars(owner), name, vars(owner).get(name, _ABSENT), value)
    change.apply()
    return change
