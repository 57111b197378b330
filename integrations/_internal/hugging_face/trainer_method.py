"""Choose the `TrainerHooks` of a Trainer: when it is constructed, and again when the checkpoint to resume is known."""

from __future__ import annotations

from typing import Any

from decent_opt.config import DecentConfig
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.hugging_face.allreduce import unwrap_optimizer
from decent_opt.integrations._internal.hugging_face.checks import check_trainer
from decent_opt.integrations._internal.hugging_face.fsdp_by_host import install_mesh
from decent_opt.integrations._internal.hugging_face.layout import choose_sharding, keeps_sharding
from decent_opt.integrations._internal.hugging_face.method import agree_on_config, allreduce_config, spell_method
from decent_opt.integrations._internal.hugging_face.run_file import saved_method
from decent_opt.integrations._internal.hugging_face.trainer_allreduce import AllReduceHooks
from decent_opt.integrations._internal.hugging_face.trainer_base import TrainerHooks
from decent_opt.integrations._internal.hugging_face.trainer_state import LocalStepsHooks


def choose_for_new_run(trainer: Any) -> None:
    """Install the method of a run that does not resume, so that invalid settings are reported at construction."""
    choose = agree_on_config if trainer.decent.is_sharded else allreduce_config  # Only the former finds the hosts.
    _install(trainer, choose(trainer.accelerator, trainer.decent.config, _optimizer_of(trainer)))


def choose_for_training(trainer: Any, checkpoint: str | None) -> None:
    """Install the method with which `train()` continues from `checkpoint`. This is a collective call.

    Raises:
        ConfigError, Disagreement: On every rank, if the checkpoint cannot be resumed with these options or by this
            Trainer, or if the ranks chose different methods.
    """
    hooks: TrainerHooks = trainer.decent
    timeout = trainer.args.ddp_timeout
    saved = None if checkpoint is None else saved_method(checkpoint, timeout)
    config = agree_on_config(trainer.accelerator, hooks.config, _optimizer_of(trainer), saved, timeout)
    if not hooks.connected:
        _install(trainer, config)
    elif (
        isinstance(hooks, AllReduceHooks)
        and saved is not None
        and (config is None or spell_method(config) != spell_method(hooks.options))
    ):
        raise ConfigError(
            "resume_from_checkpoint must be a checkpoint of the method that this Trainer has already trained with, "
            f"{spell_method(hooks.options)}, got {checkpoint!r}. Resume it with a new Trainer."
        )


def _install(trainer: Any, config: DecentConfig | None) -> None:
    """Set `trainer.decent` to the all-reduce with `config`, or to the methods with local steps if that is None."""
    previous: TrainerHooks = trainer.decent
    if keeps_sharding(trainer.accelerator):  # A checkpoint's method may need replicas.
        choose_sharding(trainer.accelerator, config is not None and config.keeps_sharding, trainer.model)
        check_trainer(trainer)
        install_mesh(trainer.accelerator, previous.config)
    if config is None:
        if isinstance(previous, LocalStepsHooks):
            return
        hooks: TrainerHooks = LocalStepsHooks(trainer, previous.config)
    elif isinstance(previous, AllReduceHooks):
        previous.options = config
        return
    else:
        hooks = AllReduceHooks(trainer, previous.config, config)
    hooks.install()
    trainer.decent = hooks


def _optimizer_of(trainer: Any) -> object:
    """Return the Trainer's optimizer, or its class if the user has given one and it is not created yet."""
    if trainer.optimizer is None and trainer.optimizer_cls_and_kwargs is not None:
        return trainer.optimizer_cls_and_kwargs[0]
    return unwrap_optimizer(trainer.optimizer)
