"""Patch a module as soon as it is imported, without importing modules that the script does not use."""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Callable, Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

Change = Callable[[Any], None]


def after_import(name: str, change: Change) -> None:
    """Call `change(module)` after the module `name` is imported, or immediately if it already has been."""
    if name in sys.modules:
        change(sys.modules[name])
    else:
        sys.meta_path.insert(0, _Finder(name, change))


class _Finder(MetaPathFinder):
    """An import finder that delegates to the other finders and calls `change` after one module has loaded."""

    def __init__(self, name: str, change: Change) -> None:
        self.name = name
        self.change = change
        self._is_delegating = False

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name != self.name or self._is_delegating:
            return None
        self._is_delegating = True
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._is_delegating = False
        if spec is not None and spec.loader is not None:
            load = spec.loader.exec_module

            def load_and_change(module: ModuleType) -> None:
                load(module)
                self.change(module)

            spec.loader.exec_module = load_and_change  # type: ignore[method-assign]
        return spec
