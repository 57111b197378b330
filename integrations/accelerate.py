"""Hugging Face Accelerate integration: use `prepare` as a replacement for `accelerator.prepare`.

    model, optimizer, loader = prepare(accelerator, model, optimizer, loader, config="decent.yaml")

With `algorithm="allreduce"` replicas are bit-identical, and everything else works as in plain Accelerate. With the
other methods gradients stay local, `optimizer.step()` synchronizes the parameters, and `save_state` writes the averaged
model and each rank's own state. Trackers receive the `decent/` metrics, and `load_state` resumes bit-exactly.

With ZeRO or FSDP2 the model is sharded inside each host, and the hosts are the workers.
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
from accelerate.utils.deepspeed import DummyOptim  # accelerate.utils exports it only if DeepSpeed is installed.
from torch import Tensor, nn

from decent_opt._patching import in_integration
from decent_opt.checkpoint.collect import averaged_state
from decent_opt.config import DecentConfig, Source
from decent_opt.config.layers import Layers, as_layers
from decent_opt.config.merge import merge
from decent_opt.config.switches import check_not_elastic
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.hugging_face.accelerate_allreduce import prepare_allreduce
from decent_opt.integrations._internal.hugging_face.accelerate_fsdp import prepare_sharded
from decent_opt.integrations._internal.hugging_face.allreduce import unwrap_optimizer, wrapper_of
from decent_opt.integrations._internal.hugging_face.checks import check_accelerator, check_accelerator_for_local_steps
from decent_opt.integrations._internal.hugging_face.clipping import clip_for_mean
from decent_opt.integrations._internal.hugging_face.layout import asks_for_sparse, choose_sharding
from decent_opt.integrations._internal.hugging_face.method import agree_on_config
from decent_opt.integrations._internal.hugging_face.rank_checkpoints import RankParts, average_replicas
from decent_opt.integrations._internal.hugging_face.resume_check import agree_before_loading, fetch_before_loading
from decent_opt.integrations._internal.hugging_face.round_metrics import RoundMetrics, report_rounds
from decent_opt.integrations._internal.hugging_face.run_file import RUN_FILE
from decent_opt.integrations._internal.hugging_face.saving import Saving, give_up_together, shown_as, without_tensors
from decent_opt.integrations._internal.hugging_face.sharding import prepare_for_sharding, preparing_by_host
from decent_opt.integrations._internal.hugging_face.workers import Workers, on_any_rank
from decent_opt.optim import Decentralized

__all__ = ["averaged", "decentralized", "prepare", "shard_within_hosts"]


@in_integration()
def prepare(accelerator: Accelerator, *objects: Any, config: Source = None) -> Any:
    """Call `accelerator.prepare(*objects)` and add decent-opt's communication. The same kinds of objects are returned.

    The accelerator's trackers receive the `decent/` metrics, except under DeepSpeed.

    Args:
        accelerator: An Accelerator with DDP, FSDP or DeepSpeed. With a single process, training is unchanged.
        objects: One model, its optimizer (which may be one of decent_opt's own), and any other objects to prepare, in
            any order. With `algorithm="allreduce"` there may be several models and optimizers.
        config: The options, as for `Decentralized`. They are merged with DeepSpeed's block and the other sources.
            After `load_state`, these options override the saved ones.

    Raises:
        ConfigError: If a setting is not supported. The message names an alternative, and docs/python-api.md lists them.
        ConfigError, Disagreement: See `Decentralized`.
    """
    check_not_elastic("Accelerate")
    check_accelerator(accelerator)
    optimizers = [item for item in objects if isinstance(item, torch.optim.Optimizer)]
    if any(isinstance(optimizer, AcceleratedOptimizer) for optimizer in optimizers):
        raise ConfigError(
            "optimizer must not be prepared yet, got one that Accelerate has already prepared. Call this prepare() "
            "instead of accelerator.prepare."
        )
    if asks_for_sparse(config, accelerator.state.deepspeed_plugin):
        choose_sharding(accelerator, keep=True)
    own = next((optimizer for optimizer in optimizers if isinstance(optimizer, Decentralized)), None)
    if accelerator.distributed_type == DistributedType.DEEPSPEED:
        module, _ = _only_pair(objects)
        source = agree_on_config(accelerator, config, own) or config
        with preparing_by_host(accelerator, source):
            prepared = accelerator.prepare(*objects)
        engine = next(result for item, result in zip(objects, prepared, strict=True) if item is module)
        attach_deepspeed(accelerator, source, engine)
        fetch_before_loading(accelerator)
        return prepared
    with preparing_by_host(accelerator, config):
        options = agree_on_config(accelerator, config, own)
        if options is not None:
            return prepare_allreduce(accelerator, objects, options)
        return _prepare_local_steps(accelerator, objects, config)


def shard_within_hosts(config: Source = None) -> None:
    """Make ZeRO-3 shard models inside each host while `from_pretrained` loads them, from that host's own disk.

    Call it before loading a model. Otherwise the model is sharded over all ranks first, and crosses the network to be
    sharded again. `DecentTrainingArguments` and the launcher call it themselves. It applies to the whole process, and
    also to models that are passed to Accelerate's own `prepare`, such as a teacher.

    Args:
        config: The source of the options, of which `shard_group_size` matters here.
    """

    def options(block: Source) -> DecentConfig | None:
        layers = as_layers(block)
        merged = merge(Layers(as_layers(config).items + layers.items, layers.has_shards))
        return None if asks_for_sparse(merged, None) else merged

    prepare_for_sharding(options)


def _only_pair(objects: tuple[Any, ...]) -> tuple[nn.Module, torch.optim.Optimizer]:
    """Return the model and the optimizer among the objects, or raise `ConfigError` unless there is one of each."""
    models = [item for item in objects if isinstance(item, nn.Module)]
    optimizers = [item for item in objects if isinstance(item, (torch.optim.Optimizer, DummyOptim))]
    if len(models) != 1 or len(optimizers) != 1:
        raise ConfigError(
            f"objects must include exactly one model and its optimizer, got {len(models)} models and "
            f"{len(optimizers)} optimizers. Call prepare() once for each pair."
        )
    return models[0], optimizers[0]


def _prepare_local_steps(accelerator: Accelerator, objects: tuple[Any, ...], config: Source) -> Any:
    module, base = _only_pair(objects)
    check_accelerator_for_local_steps(accelerator)
    if accelerator.distributed_type == DistributedType.FSDP:
        result, sharded, inner = prepare_sharded(accelerator, objects, config)
        clip_for_mean(accelerator, inner)
        _SavedState(accelerator, sharded, inner, report_rounds(accelerator, inner))
        return result
    # Move the model to its device and wrap it in DDP before the workers compare it and copy rank 0's weights.
    model = accelerator.prepare_model(module)
    workers = Workers(model, base, config)
    if workers.hosts is not None:
        workers.take(model)
    optimizer = workers.optimizer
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


def attach_deepspeed(accelerator: Accelerator, config: Source, engine: Any = None) -> Any:
    """Attach decent-opt to a DeepSpeed engine that Accelerate has built, and return the engine.

    Args:
        accelerator: An Accelerator with DeepSpeed.
        config: The options, which override those of the `decent_opt` block in DeepSpeed's config.
        engine: The engine. Defaults to the accelerator's first one.
    """
    from decent_opt.integrations.deepspeed import attach

    if engine is None:
        engine = accelerator.deepspeed_engine_wrapped.engine
    attach(engine, config)
    if not hasattr(engine, "decent"):
        attach(engine, merge())
    return engine


def decentralized(optimizer: torch.optim.Optimizer) -> Decentralized:
    """Return the `Decentralized` of an optimizer from `prepare` or a Trainer, for consensus, records and `join()`.

    With `algorithm="allreduce"` the framework steps the plain optimizer, and the result should not be stepped.

    Raises:
        ConfigError: If the optimizer has none.
    """
    inner = unwrap_optimizer(optimizer)
    inner = wrapper_of(inner) or inner
    if not isinstance(inner, Decentralized):
        raise ConfigError(
            f"optimizer must be one returned by decent-opt's prepare(), got one based on {type(inner).__name__}."
        )
    return inner


def averaged(optimizer: torch.optim.Optimizer) -> AbstractContextManager[None]:
    """Return a context in which the model holds the average of all workers, for evaluation or saving.

    Each worker's local parameters are restored on exit. This is a collective call, so all ranks must enter the context.
    """
    return decentralized(optimizer).averaged()


class _SavedState:
    """Add each rank's own part of a checkpoint to `save_state` and `load_state`.

    The part is loaded after everything else, because Accelerate calls `load_state_dict` of registered objects last.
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
            self.saving = Saving()
            accelerator.save_state = give_up_together(accelerator, self.saving, self._discard)
        accelerator.register_save_state_pre_hook(self._save)
        accelerator.register_load_state_pre_hook(self._note)
        accelerator.register_for_checkpointing(self)

    @property
    def _writes(self) -> bool:
        """Whether this process writes the files that are saved only once per checkpoint folder."""
        one = "is_local_main_process" if self.accelerator.project_configuration.save_on_each_node else "is_main_process"
        return bool(getattr(self.accelerator, one))

    def _save(self, models: list[nn.Module], weights: list[dict[str, Tensor]], folder: str) -> None:
        """Save this rank's part, and set up the `weights` and optimizer states that Accelerate writes next."""
        self._first.saving.folder = Path(folder)
        self.parts.clear(folder)
        Path(folder, RUN_FILE).unlink(missing_ok=True)  # Left by an all-reduce checkpoint that is being overwritten.
        self.accelerator.wait_for_everyone()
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
        self._shown.enter_context(shown_as(self.optimizer, state))

    def _discard(self, folder: Path) -> None:
        """Remove the per-rank parts of an incomplete checkpoint, so that `load_state` rejects it."""
        self._shown.close()
        self.parts.clear(folder)

    def _note(self, models: list[nn.Module], folder: str) -> None:
        if not on_any_rank(self.optimizer.rounds.transports, self.parts.there(folder)):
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
        self.parts.load(self._folder)
