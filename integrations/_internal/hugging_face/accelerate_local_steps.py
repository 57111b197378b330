"""`prepare` with local steps: the optimizer is wrapped, and checkpoints get each rank's own state."""

from __future__ import annotations

import copy
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch
from accelerate import Accelerator, DistributedType
from accelerate.data_loader import DataLoaderDispatcher
from accelerate.utils.deepspeed import DummyOptim  # accelerate.utils exports it only if DeepSpeed is installed.
from torch import Tensor, nn

from decent_opt._patching import replaced
from decent_opt.checkpoint.collect import averaged_state
from decent_opt.checkpoint.mixture import own_is_wanted
from decent_opt.config import Source
from decent_opt.config.method import with_local_steps
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.deepspeed.attaching import attach_engine
from decent_opt.integrations._internal.hugging_face.accelerate_allreduce import attached_models
from decent_opt.integrations._internal.hugging_face.accelerate_fsdp import prepare_sharded
from decent_opt.integrations._internal.hugging_face.checks import check_accelerator_for_local_steps
from decent_opt.integrations._internal.hugging_face.clipping import clip_for_mean
from decent_opt.integrations._internal.hugging_face.layout import load_options
from decent_opt.integrations._internal.hugging_face.rank_checkpoints import RankParts, average_replicas, parts_name
from decent_opt.integrations._internal.hugging_face.resume_check import agree_before_loading
from decent_opt.integrations._internal.hugging_face.round_metrics import RoundMetrics, report_rounds
from decent_opt.integrations._internal.hugging_face.run_file import (
    RUN_FILE,
    is_without_parts,
    restore_metrics,
)
from decent_opt.integrations._internal.hugging_face.save_ids import label_saves
from decent_opt.integrations._internal.hugging_face.saving import Saving, give_up_together, without_tensors
from decent_opt.integrations._internal.hugging_face.workers import on_any_rank, start_workers
from decent_opt.optim import Decentralized


def prepare_local_steps(accelerator: Accelerator, objects: tuple[Any, ...], config: Source) -> Any:
    """Return `accelerator.prepare(*objects)`, with a `Decentralized` inside the prepared optimizer. Collective."""
    module, base = only_pair(objects)
    check_accelerator_for_local_steps(accelerator)
    if accelerator.distributed_type == DistributedType.FSDP:
        result, sharded, inner = prepare_sharded(accelerator, objects, config)
        clip_for_mean(accelerator, inner)
        _SavedState(accelerator, sharded, inner, report_rounds(accelerator, inner))
        return result
    # Move the model to its device and wrap it in DDP before the workers compare it and copy rank 0's weights.
    model = accelerator.prepare_model(module)
    optimizer = start_workers(model, base, config)
    clip_for_mean(accelerator, optimizer)
    given: dict[int, Any] = {id(module): model, id(base): optimizer}
    others = [given.get(id(item), item) for item in objects if item is not module]
    prepared = accelerator.prepare(*others)
    rest = iter(prepared if len(others) > 1 else [prepared])
    result = tuple(model if item is module else next(rest) for item in objects)
    if any(isinstance(item, DataLoaderDispatcher) for item in result):
        raise ConfigError(
            "dispatch_batches must be False with local steps, got True (the default for an IterableDataset), which "
            "makes every step wait for rank 0's batch. Use DataLoaderConfiguration(dispatch_batches=False) or "
            'algorithm="allreduce".'
        )
    _SavedState(accelerator, module, optimizer, report_rounds(accelerator, optimizer))
    return result


def attach_local_steps(accelerator: Accelerator, engine: Any, source: Source) -> None:
    """Attach local steps to an engine that Accelerate has built. Collective."""
    attach_engine(engine, with_local_steps(load_options(source, accelerator.state.deepspeed_plugin)))


def only_pair(objects: tuple[Any, ...]) -> tuple[nn.Module, torch.optim.Optimizer]:
    """Return the model and the optimizer among the objects, or raise `ConfigError` unless there is one of each."""
    models = [item for item in objects if isinstance(item, nn.Module)]
    optimizers = [item for item in objects if isinstance(item, (torch.optim.Optimizer, DummyOptim))]
    if len(models) != 1 or len(optimizers) != 1:
        raise ConfigError(
            f"objects must include exactly one model and its optimizer, got {len(models)} models and "
            f"{len(optimizers)} optimizers. Call prepare() once for each pair."
        )
    return models[0], optimizers[0]


def _saved_states(accelerator: Accelerator) -> list[_SavedState]:
    return [item for item in accelerator._custom_objects if isinstance(item, _SavedState)]


class _SavedState:
    """Add each rank's own part of a checkpoint to `save_state` and `load_state`.

    The part is loaded after everything else, because Accelerate calls `load_state_dict` of registered objects last.
    """

    def __init__(
        self, accelerator: Accelerator, model: nn.Module, optimizer: Decentralized, metrics: RoundMetrics
    ) -> None:
        self.accelerator, self.model, self.optimizer = accelerator, model, optimizer
        self._metrics = metrics
        self._folder = ""
        self._has_parts = True
        self._first = next(iter(_saved_states(accelerator)), self)
        self._shown = ExitStack()
        if self._first is self:
            agree_before_loading(accelerator)
            self.saving = Saving()
            label_saves(accelerator, self.saving)
            accelerator.save_state = own_is_wanted()(give_up_together(accelerator, self.saving, self._discard))
        accelerator.register_save_state_pre_hook(self._save)
        accelerator.register_load_state_pre_hook(self._note)
        accelerator.register_for_checkpointing(self)

    @property
    def parts(self) -> RankParts:
        """The parts, whose folder is numbered by the order of the calls of `prepare`."""
        number = _saved_states(self.accelerator).index(self)
        return RankParts(self.model, self.optimizer, self._metrics, self.accelerator.scaler, parts_name(number))

    @property
    def _writes(self) -> bool:
        """Whether this process writes the files that are saved only once per checkpoint folder."""
        one = "is_local_main_process" if self.accelerator.project_configuration.save_on_each_node else "is_main_process"
        return bool(getattr(self.accelerator, one))

    def _save(self, models: list[nn.Module], weights: list[dict[str, Tensor]], folder: str) -> None:
        """Save this rank's part, and set up the `weights` and optimizer states that Accelerate writes next."""
        self._first.saving.folder = Path(folder)
        with self._first.saving.step():  # Unlike a barrier, this also meets a rank that could not create the folder.
            self.parts.clear(folder)
            if not attached_models(self.accelerator):
                Path(folder, RUN_FILE).unlink(missing_ok=True)  # Left by an overwritten all-reduce checkpoint.
        exact = self.optimizer.rounds.config.exact_checkpoints and not self.optimizer.rounds.alone
        if self.model not in models:  # The model is sharded. See `prepare_sharded`.
            self.parts.save(folder, exact, in_files=False)
            return
        if exact:
            # `weights` shares the model's storage, so the checkpoint stores the model only once.
            average_replicas(self.optimizer)
        else:
            with self.optimizer.averaged():
                place = models.index(self.model)
                weights[place] = copy.deepcopy(weights[place])
        state = without_tensors(self.optimizer) if exact else averaged_state(self.optimizer, self._writes)
        self.parts.save(folder, exact, in_files=not exact)
        self._shown.enter_context(replaced(self.optimizer, state_dict=lambda: state))

    def _discard(self, folder: Path) -> None:
        """Remove the per-rank parts of an incomplete checkpoint, so that `load_state` rejects it."""
        self._shown.close()
        self.parts.clear(folder)

    def _note(self, models: list[nn.Module], folder: str) -> None:
        transports = self.optimizer.rounds.transports
        self._has_parts = on_any_rank(transports, self.parts.there(folder))
        if not (self._has_parts or on_any_rank(transports, is_without_parts(folder))):
            raise ConfigError(
                f"The folder passed to load_state must be one that save_state wrote after prepare(), got {folder!r}, "
                f'which does not contain {self.parts.name}. Resume a plain checkpoint with algorithm="allreduce", or '
                "load its weights into the model before prepare()."
            )
        self._folder = folder

    def state_dict(self) -> dict[str, Any]:
        """Restore the optimizer's own `state_dict` method, and return an empty state.

        Accelerate calls this last, after it has written the optimizers. It would save only rank 0's result.
        """
        self._shown.close()
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load this rank's part."""
        if self._has_parts:
            self.parts.load(self._folder)
        else:
            self.optimizer.local_worker.algorithm.on_load(fresh=True)  # All workers have loaded the same weights.
            restore_metrics(self._folder, self._metrics, self.optimizer.decent_step)
