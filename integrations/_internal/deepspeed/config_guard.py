"""Detect a decent-opt block in the DeepSpeed config that was never applied.

DeepSpeed ignores unknown keys, so `deepspeed.initialize` builds a plain engine from a config that contains the block.
Accelerate and the Trainer build their engines this way too, and pass them to `attach` before the first step. If
`attach` was never called, the first step raises `ConfigError`.
"""

from __future__ import annotations

import difflib
import sys
from collections.abc import Mapping, Sequence
from functools import wraps
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

from decent_opt.errors import ConfigError

BLOCK = "decent_opt"
"""The top-level key of the decent-opt block in the DeepSpeed config."""

BLOCKS = "decent_opt_blocks"
"""The top-level key that configures m/n gradient blocks; see `blocks.py`."""

# A key at least this similar to a block's name (difflib ratio) is treated as a misspelling of it.
_TYPO_SIMILARITY = 0.85

# Maps each DeepSpeed module to the engine class and the step method to guard.
_STEP_METHODS = {
    "deepspeed.runtime.engine": ("DeepSpeedEngine", "step"),
    "deepspeed.runtime.pipe.engine": ("PipelineEngine", "train_batch"),
}


def has_block(settings: Mapping[str, Any]) -> bool:
    """Return whether a DeepSpeed config contains a `decent_opt` or `decent_opt_blocks` block.

    Raises:
        ConfigError: if it contains neither, but has a key that looks like a misspelling of one.
    """
    if settings.keys() & {BLOCK, BLOCKS}:
        return True
    for key in settings:
        if difflib.get_close_matches(str(key).lower(), [BLOCK, BLOCKS], 1, cutoff=_TYPO_SIMILARITY):
            raise ConfigError(
                f'The DeepSpeed config key must be "{BLOCK}" or "{BLOCKS}", got {key!r}, which would be ignored.'
            )
    return False


def refuse_unread_blocks() -> None:
    """Patch DeepSpeed's engines to raise on the first step if their config has a block that was never applied."""
    for name in _STEP_METHODS:
        if name in sys.modules:
            _guard_step(sys.modules[name])
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _Finder())


class _Finder(MetaPathFinder):
    """Import hook that patches DeepSpeed's engine modules as soon as they are imported."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path, target) if name in _STEP_METHODS else None
        if spec is None or spec.loader is None:
            return None
        exec_module = spec.loader.exec_module

        def exec_and_guard(module: ModuleType) -> None:
            exec_module(module)
            _guard_step(module)

        spec.loader.exec_module = exec_and_guard  # type: ignore[method-assign]
        return spec


def _guard_step(module: ModuleType) -> None:
    """Wrap the step method of a module's engine class with the check, unless it is already wrapped."""
    class_name, method = _STEP_METHODS[module.__name__]
    engine = getattr(module, class_name, None)
    step = getattr(engine, method, None)
    if engine is None or step is None or hasattr(step, "refuses_unread_blocks"):
        return

    @wraps(step)
    def checked(self: Any, *args: Any, **kwargs: Any) -> Any:
        if "decent" not in self.__dict__ and isinstance(self.config, dict) and has_block(self.config):
            raise ConfigError(
                f"The DeepSpeed config has a {BLOCK} block, which deepspeed.initialize does not read. Call "
                "decent_opt.integrations.deepspeed.initialize instead (with Accelerate, use prepare from "
                "decent_opt.integrations.accelerate; with a Trainer, the one from "
                "decent_opt.integrations.transformers), or remove the block."
            )
        return step(self, *args, **kwargs)

    checked.refuses_unread_blocks = True  # type: ignore[attr-defined]
    setattr(engine, method, checked)
