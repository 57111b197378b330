"""`prepare` with the quantized all-reduce: Accelerate's own `prepare`, followed by a hook on each trained model."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import accelerate.accelerator
from accelerate import Accelerator
from accelerate.optimizer import AcceleratedOptimizer
from torch import nn
from torch.optim import Optimizer

from decent_opt.config import DecentConfig
from decent_opt.config.method import resolve_method
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.block_files import load_blocks, save_blocks
from decent_opt.integrations._internal.hugging_face.allreduce import AttachedModel, attach_allreduce, takes_local_steps
from decent_opt.integrations._internal.hugging_face.fsdp_files import files_on_every_host
from decent_opt.integrations._internal.hugging_face.layout import is_sharded
from decent_opt.integrations._internal.hugging_face.method import agree_on_config
from decent_opt.integrations._internal.hugging_face.other_models import compress_other_models
from decent_opt.integrations._internal.hugging_face.resume_check import PARTS, agree_before_loading
from decent_opt.integrations._internal.hugging_face.round_metrics import report_allreduce
from decent_opt.integrations._internal.hugging_face.run_file import (
    restore_metrics,
    saved_method,
    write_run_file,
)
from decent_opt.integrations._internal.hugging_face.save_ids import label_saves
from decent_opt.integrations._internal.hugging_face.saving import Saving, give_up_together
from decent_opt.monitoring.job_times import timed_save
from decent_opt.monitoring.optimizer_steps import trains


def prepare_allreduce(accelerator: Accelerator, objects: tuple[Any, ...], config: DecentConfig) -> Any:
    """Return `accelerator.prepare(*objects)` with the quantized all-reduce on each model that an optimizer trains.

    Raises:
        ConfigError: If there is no optimizer, or if one trains none of the models.
    """
    models = [item for item in objects if isinstance(item, nn.Module)]
    optimizers = [item for item in objects if isinstance(item, Optimizer)]
    paired = [optimizer for optimizer in optimizers if any(trains(optimizer, model) for model in models)]
    if not optimizers or len(paired) < len(optimizers):
        raise ConfigError(
            f"objects must include each optimizer together with its model, got {len(models)} models and "
            f"{len(optimizers)} optimizers, of which {len(paired)} train one of them. Pass them in one call."
        )
    prepared = accelerator.prepare(*objects)
    # Pair them again, because FSDP2 has replaced the parameters.
    bases = [item.optimizer for item in prepared if isinstance(item, AcceleratedOptimizer)]
    for model in prepared:
        if isinstance(model, nn.Module) and (own := [base for base in bases if trains(base, model)]):
            attached = attach_allreduce(accelerator, model, own, config)
            _RunState(accelerator, attached)
    compress_other_models(accelerator, prepared, config)
    return prepared


def attached_models(accelerator: Accelerator) -> list[AttachedModel]:
    """Return the models that `prepare_allreduce` has prepared, in order."""
    return [state.attached for state in _run_states(accelerator)]


def resume_counters(accelerator: Accelerator, steps: int) -> None:
    """Make all models count steps from this number, and their bytes from zero."""
    for state in _run_states(accelerator):
        state.metrics.load_state_dict({"bytes_sent": 0, "allreduce_bytes": 0, "step": steps})
        state.attached.resume_at(steps)


def _run_states(accelerator: Accelerator) -> list[_RunState]:
    owners = (getattr(hook, "__self__", None) for hook in accelerator._load_model_state_pre_hook.values())
    return [owner for owner in owners if isinstance(owner, _RunState)]


class _RunState:
    """Log one model's metrics, and keep their counters in the run file of `save_state` and `load_state`.

    There is one run file. It has each model's options, and the first one's counters, which also apply to the others.
    """

    def __init__(self, accelerator: Accelerator, attached: AttachedModel) -> None:
        self._accelerator = accelerator
        self.attached = attached
        self.metrics = report_allreduce(accelerator, attached.state.monitor)
        self._number = len(attached_models(accelerator))
        if self._number == 0:
            saving = Saving()
            if is_sharded(accelerator):
                label_saves(accelerator, saving)
                accelerator.save_state = give_up_together(accelerator, saving)
            else:  # A script may save on rank 0 alone.
                label_saves(accelerator, saving, attached.shared_step)
            if accelerator.is_fsdp2:
                accelerator.save_state = files_on_every_host(accelerate.accelerator)(accelerator.save_state)
                accelerator.load_state = files_on_every_host(accelerate.accelerator)(accelerator.load_state)
            accelerator.save_state = timed_save()(accelerator.save_state)
            agree_before_loading(accelerator)
        accelerator.register_save_state_pre_hook(self._save)
        accelerator.register_load_state_pre_hook(self._load)

    def _save(self, models: list[nn.Module], weights: list[Any], folder: str) -> None:
        accelerator = self._accelerator
        each_node = accelerator.project_configuration.save_on_each_node
        if self._number == 0 and (accelerator.is_local_main_process if each_node else accelerator.is_main_process):
            if not takes_local_steps(accelerator._optimizers):
                shutil.rmtree(Path(folder, PARTS), ignore_errors=True)  # Left by an overwritten checkpoint.
            write_run_file(Path(folder), [attached.config for attached in attached_models(accelerator)], self.metrics)
        save_blocks(self.attached.state, folder, self._number)

    def _load(self, models: list[nn.Module], folder: str) -> None:
        attached = self.attached
        if (saved := saved_method(folder, None, self._number)) is not None:
            if saved.has_rounds:  # See `accelerate_resume.py`.
                return
            # This warns if the options override the saved ones.
            agree_on_config(self._accelerator, attached.requested, saved=saved)
            attached.configure(resolve_method(attached.requested, saved=saved))
        restore_metrics(folder, self.metrics, 0)
        attached.resume_at(self.metrics.step)
        load_blocks(attached.state, folder, self._number)
