"""Redirect the names that a script has bound with `from module import function` before the function was patched."""

from __future__ import annotations

import ctypes
import gc
import inspect
import sys
from collections.abc import Iterator, MutableMapping
from contextlib import contextmanager
from types import FunctionType, ModuleType
from typing import Any

from decent_opt._patching import TARGETS


@contextmanager
def updating_imported_names() -> Iterator[None]:
    """Apply the patches of this context also to global variables, and to the local variables of the callers."""
    before = _patchable_functions()
    yield
    after = _patchable_functions()
    changes = {old: after[target] for target, old in before.items() if after[target] is not old}
    if not changes:
        return
    namespaces = [module.__dict__ for module in list(sys.modules.values()) if type(module) is ModuleType]
    # A function that was pickled by value, as Ray's are, has globals that belong to no module.
    namespaces += [item for item in gc.get_referrers(*changes) if type(item) is dict and "__builtins__" in item]
    for namespace in namespaces:
        _update(namespace, namespace.get("__name__"), changes)

    names = {name for (_, name), old in before.items() if old in changes}
    frame = inspect.currentframe()
    while frame is not None:
        # Reading `f_locals` keeps the values alive, so it is limited to the functions that mention a patched name.
        if not names.isdisjoint(frame.f_code.co_names + frame.f_code.co_freevars):
            _update(frame.f_locals, frame.f_globals.get("__name__"), changes)
            if sys.version_info < (3, 13):  # `f_locals` is a copy there.
                ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))
        frame = frame.f_back


def _patchable_functions() -> dict[tuple[str, str], FunctionType]:
    """Return the listed functions of the imported modules. Classes are patched in place, so any name finds them."""
    values = {(owner, name): vars(sys.modules[owner]).get(name) for owner, name in TARGETS if sys.modules.get(owner)}
    return {target: value for target, value in values.items() if isinstance(value, FunctionType)}


def _update(variables: MutableMapping[str, Any], module: object, changes: dict[FunctionType, FunctionType]) -> None:
    package = str(module).partition(".")[0]
    for name, value in list(variables.items()):
        is_patched = type(value) is FunctionType and value in changes
        # As under the command, the function's own package and the patches keep the original.
        if is_patched and package not in ("decent_opt", value.__module__.partition(".")[0]):
            variables[name] = changes[value]
