"""Detect a decent-opt block in the DeepSpeed config that was never applied.

DeepSpeed ignores unknown keys, so `deepspeed.initialize` builds a plain engine from a config that contains the block.
Accelerate and the Trainer build their engines this way too, and pass them to `attach` before the first step. If
`attach` was never called, the first step raises `ConfigError`, unless decent-opt is turned off or has
warned that it leaves the model uncompressed.
"""

from __future__ import annotations

import difflib
from collections.abc import Mapping
from functools import wraps
from types import ModuleType
from typing import Any

from decent_opt._patching import after_import, patch
from decent_opt.errors import ConfigError

BLOCK = "decent_opt"
"""The top-level key of the decent-opt block in the DeepSpeed config."""

BLOCKS = "decent_opt_blocks"
"""The top-level key that configures m/n gradient blocks; see `block_options.py`."""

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
        after_import(name, _guard_step)


def _guard_step(module: ModuleType) -> None:
    """Wrap the step method of a module's engine class with the check."""
    # These import pydantic and torch, which `import decent_opt` does not need.
    from decent_opt.config.switches import why_off
    from decent_opt.integrations._internal.fallback import is_left_plain

    class_name, method = _STEP_METHODS[module.__name__]
    engine = getattr(module, class_name, None)
    step = getattr(engine, method, None)
    if step is None:
        return

    @wraps(step)
    def checked(self: Any, *args: Any, **kwargs: Any) -> Any:
        is_plain = "decent" not in self.__dict__ and isinstance(self.config, dict)
        if is_plain and not why_off() and has_block(self.config) and not is_left_plain(self):
            raise ConfigError(
                f"The DeepSpeed config has a {BLOCK} block, which deepspeed.initialize does not read. Call "
                "decent_opt.integrations.deepspeed.initialize instead (with Accelerate, use prepare from "
                "decent_opt.integrations.accelerate; with a Trainer, the one from "
                "decent_opt.integrations.transformers), or remove the block."
            )
        return step(self, *args, **kwargs)

    patch(f"{module.__name__}.{class_name}", **{method: checked})
