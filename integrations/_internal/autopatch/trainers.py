"""Add `DecentTrainerMixin` to every Trainer that a script constructs, including TRL's and custom subclasses.

The mixin is added at instantiation, so it does not matter where or under what name the class was imported.
"""

from __future__ import annotations

from functools import cache
from typing import Any

from decent_opt.integrations._internal.autopatch.after_import import after_import
from decent_opt.integrations._internal.autopatch.messages import tell_replaced


def watch_trainers() -> None:
    """Patch transformers so that every new Trainer uses decentralized training."""
    after_import("transformers.trainer", _patch_trainer)


def _patch_trainer(module: Any) -> None:
    def __new__(cls: type, *args: Any, **kwargs: Any) -> Any:
        return object.__new__(_with_mixin(cls))

    module.Trainer.__new__ = __new__


@cache
def _with_mixin(trainer: type) -> type:
    """Return a subclass of `trainer` that has the mixin and keeps the original name."""
    # Import lazily: this module imports transformers, which may still be initializing when the patch is applied.
    from decent_opt.integrations.transformers import DecentTrainerMixin

    if issubclass(trainer, DecentTrainerMixin):
        return trainer

    class Unchanged(DecentTrainerMixin):
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__(*args, **kwargs)
            # The patched `prepare` is meant for custom loops, so give the Trainer the original one.
            accelerator: Any = self.accelerator
            if hasattr(type(accelerator).prepare, "plain"):
                accelerator.prepare = type(accelerator).prepare.plain.__get__(accelerator)
            tell_replaced(trainer.__name__, self.args.world_size, [])

    names = {"__module__": trainer.__module__, "__qualname__": trainer.__qualname__, "__doc__": trainer.__doc__}
    return type(trainer.__name__, (Unchanged, trainer), names)
