"""Each Trainer that a script makes gets `DecentTrainerMixin` before its own class: TRL's and the script's own, too.

It happens when an object is made, so it does not matter where a class was imported from, and under what name.
"""

from __future__ import annotations

from functools import cache
from typing import Any

from decent_opt.integrations._internal.autopatch.after_import import after_import
from decent_opt.integrations._internal.autopatch.messages import tell_replaced


def watch_trainers() -> None:
    """From here on each Trainer that is made trains by gossip."""
    after_import("transformers.trainer", _change)


def _change(module: Any) -> None:
    def __new__(cls: type, *args: Any, **kwargs: Any) -> Any:
        return object.__new__(_with_gossip(cls))

    module.Trainer.__new__ = __new__


@cache
def _with_gossip(trainer: type) -> type:
    """The class with the mixin, under its own name."""
    # Not before a Trainer is made: this module imports transformers, which may be in the midst of its own import.
    from decent_opt.integrations.transformers import DecentTrainerMixin

    if issubclass(trainer, DecentTrainerMixin):
        return trainer

    class Unchanged(DecentTrainerMixin):
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__(*args, **kwargs)
            # What a script's own loop gets in the place of `prepare` is not for a Trainer.
            accelerator: Any = self.accelerator
            if hasattr(type(accelerator).prepare, "plain"):
                accelerator.prepare = type(accelerator).prepare.plain.__get__(accelerator)
            tell_replaced(trainer.__name__, self.args.world_size, [])

    names = {"__module__": trainer.__module__, "__qualname__": trainer.__qualname__, "__doc__": trainer.__doc__}
    return type(trainer.__name__, (Unchanged, trainer), names)
