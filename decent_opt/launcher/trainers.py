"""Add `DecentTrainerMixin` to every Trainer that a script constructs, including TRL's and custom subclasses.

The mixin is added at instantiation, so it does not matter where or under what name the class was imported.
"""

from __future__ import annotations

import functools
from typing import Any

from decent_opt._patching import after_import, patch
from decent_opt.config.merge import merge
from decent_opt.errors import Unsupported
from decent_opt.integrations._internal.fallback import fall_back
from decent_opt.integrations._internal.hugging_face.layout import with_plugin
from decent_opt.integrations._internal.launcher_state import script
from decent_opt.launcher.decision import (
    may_stay_plain,
    train_plain,
)


def patch_trainers() -> None:
    """Patch transformers so that every new Trainer uses decent-opt."""
    after_import("transformers.trainer", _patch_trainer)


def _patch_trainer(module: Any) -> None:
    original_create = module.Trainer.create_accelerator_and_postprocess

    def __new__(cls: type, *args: Any, **kwargs: Any) -> Any:
        try:
            return object.__new__(_with_mixin(cls))
        except Unsupported as error:  # The mixin cannot be imported with this version of transformers.
            given = next((item for item in (*args, *kwargs.values()) if hasattr(item, "deepspeed_plugin")), None)
            fall_back(cls.__name__, error, with_plugin(None, getattr(given, "deepspeed_plugin", None)))
            return object.__new__(cls)

    @functools.wraps(original_create)
    def create(self: Any, *args: Any, **kwargs: Any) -> None:
        original_create(self, *args, **kwargs)
        script.trainer_accelerators.add(self.accelerator)
        if "decent" not in vars(self):
            script.plain_accelerators.add(self.accelerator)

    patch("transformers.trainer.Trainer", __new__=__new__, create_accelerator_and_postprocess=create)


@functools.cache
def _with_mixin(trainer: type) -> type:
    """Return a subclass of `trainer` that has the mixin and keeps the original name."""
    # Import lazily: these modules import transformers, which may still be initializing when the patch is applied.
    from transformers import TrainerCallback

    from decent_opt.integrations._internal.hugging_face.trainer_base import BeginAndEnd, TrainerHooks
    from decent_opt.integrations.transformers import DecentTrainerMixin
    from decent_opt.launcher.accelerate_prepare import describe_training

    if issubclass(trainer, DecentTrainerMixin):
        return trainer

    class Announcement(TrainerCallback):
        """Report the method when training begins, because a resumed checkpoint may change it."""

        def __init__(self, instance: DecentTrainerMixin) -> None:
            self.instance = instance

        def on_train_begin(self, *_: Any, **__: Any) -> None:
            if type(self.instance) is trainer:  # It has just become a plain Trainer.
                return
            hooks = self.instance.decent
            running = hooks.rounds.config if hooks.apart else None
            models = [self.instance.model_wrapped]
            describe_training(self.instance.accelerator, trainer.__name__, [], hooks.source, running, models)

    def become_plain(instance: Any, error: Unsupported) -> None:
        """Turn an instance into one of the script's own class, if `fall_back` allows that."""
        config = instance.decent.config
        source = with_plugin(config, instance.accelerator.state.deepspeed_plugin)
        if merge(source).recovery:  # A plain Trainer would save without it.
            raise error
        train_plain(trainer.__name__, error, instance.model, instance.model_wrapped, source=source)
        instance.__class__ = trainer
        instance.decent = TrainerHooks(instance, config)  # A running `train` still calls these, which do nothing.
        handler = instance.callback_handler  # It may be iterating over its list.
        handler.callbacks = [one for one in handler.callbacks if not isinstance(one, (BeginAndEnd, Announcement))]
        script.plain_accelerators.add(instance.accelerator)

    class BeginOrStayPlain(BeginAndEnd):
        """Attach the method, unless the prepared model turns out not to be supported."""

        def on_train_begin(self, *args: Any, **kwargs: Any) -> None:
            try:
                super().on_train_begin(*args, **kwargs)
            except Unsupported as error:
                become_plain(self.trainer, error)

    class Unchanged(DecentTrainerMixin):
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            try:
                super().__init__(*args, **kwargs)
            except Unsupported as error:  # The mixin checks the settings after the Trainer's own constructor.
                if "callback_handler" not in vars(self):
                    raise
                become_plain(self, error)
            else:
                callbacks = self.callback_handler.callbacks
                callbacks[:] = [BeginOrStayPlain(self) if isinstance(one, BeginAndEnd) else one for one in callbacks]
                self.add_callback(Announcement(self))
            script.trainer_accelerators.add(self.accelerator)  # A subclass may have created it in its own way.

        def create_scheduler(self, *args: Any, **kwargs: Any) -> Any:
            try:
                return super().create_scheduler(*args, **kwargs)  # This attaches the method to a DeepSpeed engine.
            except Unsupported as error:
                become_plain(self, error)
            return self.create_scheduler(*args, **kwargs)

        def train(self, *args: Any, **kwargs: Any) -> Any:
            with may_stay_plain(with_plugin(self.decent.config, self.accelerator.state.deepspeed_plugin)):
                return super().train(*args, **kwargs)

    names = {"__module__": trainer.__module__, "__qualname__": trainer.__qualname__, "__doc__": trainer.__doc__}
    return type(trainer.__name__, (Unchanged, trainer), names)
