"""Hugging Face Accelerate: one call in the place of `accelerator.prepare`.

    model, optimizer, loader = prepare(accelerator, model, optimizer, loader, config="decent.yaml")

Gradients stay on their worker, `optimizer.step()` runs the rounds, trackers get `decent/...` numbers, `save_state`
writes the consensus model and every rank's own part, `load_state` goes on to the bit.
"""

from __future__ import annotations

import copy
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path
from typing import Any

import torch
from accelerate import Accelerator, DistributedType
from accelerate.data_loader import DataLoaderDispatcher
from accelerate.optimizer import AcceleratedOptimizer
from torch import Tensor, nn

from decent_opt.checkpoint.collect import averaged_state
from decent_opt.config import DecentConfig, Source
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.hugging_face.accelerate_fsdp import prepare_sharded
from decent_opt.integrations._internal.hugging_face.checks import check_accelerator
from decent_opt.integrations._internal.hugging_face.clipping import clip_for_mean
from decent_opt.integrations._internal.hugging_face.rank_checkpoints import RankParts, meet
from decent_opt.integrations._internal.hugging_face.resume_check import agree_before_loading
from decent_opt.integrations._internal.hugging_face.round_metrics import RoundMetrics
from decent_opt.integrations._internal.hugging_face.saving import Saving, give_up_together, shown_as, without_tensors
from decent_opt.integrations._internal.hugging_face.workers import Workers, on_any_rank
from decent_opt.islands import refuse_to_meet
from decent_opt.monitoring import RoundRecord
from decent_opt.optim import Decentralized

__all__ = ["attach_deepspeed", "averaged", "check_accelerator", "decentralized", "prepare"]


def prepare(accelerator: Accelerator, *objects: Any, config: Source = None) -> Any:
    """`accelerator.prepare(*objects)` for training with gossip: the same order, the same kinds of objects back.

    Args:
        accelerator: of a run with DDP on CPUs or GPUs, or with FSDP2 on GPUs (see `prepare_sharded`); with DeepSpeed it
            goes on to `integrations.deepspeed.attach`. A single process trains as it did.
        objects: one model, its optimizer (also one of decent_opt's own), and whatever else, in any order.
        config: see `Decentralized`; default: what the environment variable DECENT_OPT_CONFIG names.

    Raises:
        ConfigError: a combination that cannot work; the message says what to use. docs/accelerate.md lists them.
        ConfigError, Disagreement: as `Decentralized`.
    """
    refuse_to_meet("Accelerate")
    check_accelerator(accelerator)
    models = [item for item in objects if isinstance(item, nn.Module)]
    optimizers = [item for item in objects if isinstance(item, torch.optim.Optimizer)]
    if len(models) != 1 or len(optimizers) != 1:
        raise ConfigError(
            f"objects: allowed are one model and its optimizer a call, got {len(models)} models and "
            f"{len(optimizers)} optimizers; call prepare() once for each pair"
        )
    if isinstance(optimizers[0], AcceleratedOptimizer):
        raise ConfigError("optimizer: it is prepared already; call this prepare() in the place of accelerator.prepare")
    if accelerator.distributed_type == DistributedType.DEEPSPEED:
        prepared = accelerator.prepare(*objects)
        attach_deepspeed(accelerator, config)
        return prepared
    if accelerator.distributed_type == DistributedType.FSDP:
        result, sharded, inner = prepare_sharded(accelerator, objects, config)
        clip_for_mean(accelerator, inner)
        _SavedState(accelerator, sharded, inner, _report(accelerator, inner))
        return result
    # On its device, and under DDP, before the workers compare it and start from rank 0's.
    model = accelerator.prepare_model(models[0])
    workers = Workers(model, optimizers[0], config)
    if workers.hosts is not None:
        workers.take(model)
    optimizer = workers.optimizer
    clip_for_mean(accelerator, optimizer)
    given: dict[int, Any] = {id(models[0]): model, id(optimizers[0]): optimizer}
    others = [given.get(id(item), item) for item in objects if item is not models[0]]
    prepared = accelerator.prepare(*others)
    rest = iter(prepared if len(others) > 1 else [prepared])
    result = tuple(model if item is models[0] else next(rest) for item in objects)
    if any(isinstance(item, DataLoaderDispatcher) for item in result):
        raise ConfigError(
            "dispatch_batches: allowed is False, got True (the default for an IterableDataset), with which every step "
            "waits for rank 0's batch; use DataLoaderConfiguration(dispatch_batches=False)"
        )
    _SavedState(accelerator, models[0], optimizer, _report(accelerator, optimizer))
    return result


def _report(accelerator: Accelerator, optimizer: Decentralized) -> RoundMetrics:
    """Have the accelerator's trackers told of every round."""
    metrics = RoundMetrics()
    trackers = _Trackers(accelerator, metrics, after_steps=optimizer.rounds.copies is not None)
    optimizer.monitor.sinks.extend([metrics, trackers])
    if trackers.after_steps:
        metrics.count_host(optimizer)
        optimizer.register_step_post_hook(trackers.tell)
    return metrics


def attach_deepspeed(accelerator: Accelerator, config: Source) -> Any:
    """Hand the engine that the accelerator has just made to `integrations.deepspeed`, and return it.

    Without `config` the block `decent_opt` of DeepSpeed's settings counts, without that DECENT_OPT_CONFIG.
    """
    from decent_opt.integrations.deepspeed import attach

    engine = accelerator.deepspeed_engine_wrapped.engine
    attach(engine, config)
    if not hasattr(engine, "decent"):
        attach(engine, DecentConfig.load())
    return engine


def decentralized(optimizer: torch.optim.Optimizer) -> Decentralized:
    """The `Decentralized` inside what `prepare` has returned: consensus, records, `join()`.

    Raises:
        ConfigError: there is none inside.
    """
    inner = optimizer.optimizer if isinstance(optimizer, AcceleratedOptimizer) else optimizer
    if not isinstance(inner, Decentralized):
        raise ConfigError(
            f"optimizer: allowed is one that prepare() has returned, got one around {type(inner).__name__}"
        )
    return inner


def averaged(optimizer: torch.optim.Optimizer) -> AbstractContextManager[None]:
    """The model is the workers' average inside the block, to evaluate or save it, and each one's own after it.

    Collective: all workers enter it.
    """
    return decentralized(optimizer).averaged()


class _Trackers:
    """A sink that tells the accelerator's trackers of every round, by optimizer step; the main process's numbers.

    Args:
        after_steps: wait until `tell` is called, when the ranks of the host have added up their bytes.
    """

    def __init__(self, accelerator: Accelerator, metrics: RoundMetrics, after_steps: bool) -> None:
        self.accelerator, self.metrics, self.after_steps = accelerator, metrics, after_steps
        self._untold: list[int] = []

    def __call__(self, record: RoundRecord) -> None:
        # Without trackers nobody waits for the distance.
        if record.kind != "gradient" and self.accelerator.is_main_process and self.accelerator.trackers:
            self._untold.append(record.step)
            if not self.after_steps:
                self.tell()

    def tell(self, *_: object) -> None:
        while self._untold:
            self.accelerator.log(self.metrics.values(), step=self._untold.pop(0))


class _SavedState:
    """Hangs every rank's own part into `save_state` and `load_state`.

    The part is loaded after everything else: Accelerate calls `load_state_dict` of a registered object last.
    """

    def __init__(
        self, accelerator: Accelerator, model: nn.Module, optimizer: Decentralized, metrics: RoundMetrics
    ) -> None:
        number = sum(isinstance(item, _SavedState) for item in accelerator._custom_objects)
        name = f"decent_opt_{number}" if number else "decent_opt"
        self.accelerator, self.model, self.optimizer = accelerator, model, optimizer
        self.parts = RankParts(model, optimizer, metrics, accelerator.scaler, name)
        self._folder = ""
        self._first = next((item for item in accelerator._custom_objects if isinstance(item, _SavedState)), self)
        self._shown = ExitStack()
        if not number:
            agree_before_loading(accelerator)
            self.saving = Saving(lambda: optimizer.rounds, accelerator.wait_for_everyone)
            accelerator.save_state = give_up_together(accelerator, self.saving, self._discard)
        accelerator.register_save_state_pre_hook(self._save)
        accelerator.register_load_state_pre_hook(self._note)
        accelerator.register_for_checkpointing(self)

    @property
    def _writes(self) -> bool:
        """Does this process write the files that there is one of?"""
        one = "is_local_main_process" if self.accelerator.project_configuration.save_on_each_node else "is_main_process"
        return bool(getattr(self.accelerator, one))

    def _save(self, models: list[nn.Module], weights: list[dict[str, Tensor]], folder: str) -> None:
        """Accelerate is about to write `weights`, and then the states of the optimizers."""
        self._first.saving.folder = Path(folder)
        self.parts.clear(folder)
        self.accelerator.wait_for_everyone()
        exact = self.optimizer.rounds.config.exact_checkpoints and not self.optimizer.rounds.alone
        if self.model not in models:  # a sharded one, see `prepare_sharded`
            self.parts.save(folder, exact, in_files=False)
            return
        if exact:
            meet(self.optimizer)  # which `weights` follow: the model is in the checkpoint once
        else:
            with self.optimizer.averaged():
                place = models.index(self.model)
                weights[place] = copy.deepcopy(weights[place])
        state = without_tensors(self.optimizer) if exact else averaged_state(self.optimizer, self._writes)
        self.parts.save(folder, exact, in_files=not exact)
        self._shown.enter_context(shown_as(self.optimizer, state))

    def _discard(self, folder: Path) -> None:
        """Without parts `load_state` refuses what there is of a checkpoint."""
        self._shown.close()
        self.parts.clear(folder)

    def _note(self, models: list[nn.Module], folder: str) -> None:
        if not on_any_rank(self.optimizer.rounds, self.parts.there(folder)):
            raise ConfigError(
                f"load_state: allowed is a folder that save_state has written after prepare(), got {folder!r} without "
                f"{self.parts.name}; load the weights of another run into the model before prepare()"
            )
        self._folder = folder

    def state_dict(self) -> dict[str, Any]:
        """Nothing: this would be rank 0's alone. Accelerate asks last, when it has written the optimizers."""
        self._shown.close()
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load this rank's part."""
        self.parts.load(self._folder)
