"""Add `DecentTrainerMixin` to every Trainer that a script constructs, including TRL's and custom subclasses.

The mixin is added at instantiation, so it does not matter where or under what name the class was imported.
"""

from __future__ import annotations

import functools
from typing import Any

from decent_opt._patching import after_import, patch
from decent_opt.integrations._internal.launcher.accelerators import leave_to_trainer


def patch_trainers() -> None:
    """Patch transformers so that every new Trainer uses decent-opt."""
    after_import("transformers.trainer", _patch_trainer)


def _patch_trainer(module: Any) -> None:
    original_create = module.Trainer.create_accelerator_and_postprocess

    def __new__(cls: type, *args: Any, **kwargs: Any) -> Any:
        return object.__new__(_with_mixin(cls))

    @functools.wraps(original_create)
    def create(self: Any, *args: Any, **kwargs: Any) -> None:
        original_create(self, *args, **kwargs)
        leave_to_trainer(self.accelerator)

    patch("transformers.trainer.Trainer", __new__=__new__, create_accelerator_and_postprocess=create)


@functools.cache
def _with_mixin(trainer: type) -> type:
    """Return a subclass of `trainer` that has the mixin and keeps the original name."""
    # Import lazily: these modules import transformers, which may still be initializing when the patch is applied.
    from transformers import TrainerCallback

    from decent_opt.integrations._internal.launcher.accelerate_prepare import announce
    from decent_opt.integrations.transformers import DecentTrainerMixin

    if issubclass(trainer, DecentTrainerMixin):
        return trainer

    class Announcement(TrainerCallback):
        """Report the method when training begins, because a resumed checkpoint may change it."""

        def __init__(self, instance: DecentTrainerMixin) -> None:
            self.instance = instance

        def on_train_begin(self, *_: Any, **__: Any) -> None:
            hooks = self.instance.decent
            running = hooks.rounds.config if hooks.apart else None
            announce(self.instance.accelerator, trainer.__name__, [], hooks.source, running)

    class Unchanged(DecentTrainerMixin):
        decent_default_algorithm = "allreduce"

        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__(*args, **kwargs)
            leave_to_trainer(self.accelerator)  # A subclass may have created it in its own way.
            self.add_callback(Announcement(self))

    names = {"__module__": trainer.__module__, "__qualname__": trainer.__qualname__, "__doc__": trainer.__doc__}
    return type(trainer.__name__, (Unchanged, trainer), names)
