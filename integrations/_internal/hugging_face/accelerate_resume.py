"""Resume a checkpoint of local steps in a run whose `prepare` has attached a method that averages gradients.

A script calls `prepare` before it loads anything, so a resumed run first gets the all-reduce. If the options name no
method, and `load_state`, `checkpoint.load` or `load_state_dict` then meets local steps, the same models and optimizers
are prepared again, inside their old wrappers. Otherwise the run resumes from the average (`accelerate_average.py`), and
so does a script that has not called our `prepare` itself.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial, wraps
from typing import Any

import accelerate.accelerator
from accelerate import Accelerator
from accelerate.optimizer import AcceleratedOptimizer
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from decent_opt._patching import in_integration, replaced
from decent_opt.config import Source
from decent_opt.config.method import SavedMethod
from decent_opt.errors import ConfigError
from decent_opt.exchange.attachment import attachment_of
from decent_opt.integrations._internal.ddp.loaded_state import check_loaded_state
from decent_opt.integrations._internal.ddp.script_hooks import is_installed, remove_hook
from decent_opt.integrations._internal.hugging_face.accelerate_average import Pair, loading_average
from decent_opt.integrations._internal.hugging_face.accelerate_local_steps import prepare_local_steps
from decent_opt.integrations._internal.hugging_face.allreduce import attached_model_of
from decent_opt.integrations._internal.hugging_face.layout import keeps_sharding
from decent_opt.integrations._internal.hugging_face.method import allreduce_config
from decent_opt.integrations._internal.hugging_face.run_file import saved_method
from decent_opt.local_steps.state.saved_method import saved_method as saved_method_of_group
from decent_opt.monitoring.optimizer_steps import trains

_CALLS = "_decent_prepare_calls"  # The attribute of an accelerator that lists its `_Call`s.
_KEEPS_AVERAGING = "_decent_keeps_averaging"  # Another attribute.


class _SavedWithLocalSteps(Exception):
    """Interrupts `load_state` before anything is loaded, once its folder is known. The argument is a `SavedMethod`."""


@dataclass
class _Call:
    """A call of `prepare` that has attached the all-reduce, and what it has added to the accelerator."""

    source: Source
    may_switch: bool  # Whether its options leave the method to a checkpoint.
    models: list[nn.Module]
    optimizers: list[AcceleratedOptimizer]
    hook_ids: set[int]
    checkpoint_index: int  # The number of objects that were registered for checkpointing before it.


def keep_averaging(accelerator: Accelerator) -> None:
    """Make an accelerator resume local steps from their average, even if its options name no method."""
    vars(accelerator)[_KEEPS_AVERAGING] = True


def keeps_averaging(accelerator: Accelerator) -> bool:
    """Return whether `keep_averaging` was called for an accelerator."""
    return _KEEPS_AVERAGING in vars(accelerator)


def prepare_resumably(accelerator: Accelerator, source: Source, prepare: Callable[[], Any], may_switch: bool) -> Any:
    """Return the result of `prepare`, and let its models resume local steps or their average."""
    if _CALLS not in vars(accelerator):
        _watch_checkpoints(accelerator)
    before = _hook_ids(accelerator)
    prepared = prepare()
    models = [item for item in prepared if isinstance(item, nn.Module)]
    optimizers = [item for item in prepared if isinstance(item, AcceleratedOptimizer)]
    added = _hook_ids(accelerator) - before
    call = _Call(source, may_switch, models, optimizers, added, len(accelerator._custom_objects))
    vars(accelerator)[_CALLS].append(call)
    for optimizer in optimizers:
        _watch_optimizer(accelerator, optimizer, models)
    return prepared


def _watch_checkpoints(accelerator: Accelerator) -> None:
    calls: list[_Call] = vars(accelerator).setdefault(_CALLS, [])
    load = accelerator.load_state
    is_unchecked = False  # whether a call of `load_state` has yet to look at its folder

    def interrupt_if_needed(folder: str) -> None:
        nonlocal is_unchecked
        if is_unchecked:
            is_unchecked = False
            if (saved := saved_method(folder, None)) is not None and saved.has_rounds:
                raise _SavedWithLocalSteps(saved)

    def load_shards(load_model: Callable[..., Any], plugin: Any, _: Any, model: Any, folder: str, *rest: Any) -> Any:
        interrupt_if_needed(folder)
        return load_model(plugin, accelerator, model, folder, *rest)

    @wraps(load)
    def load_state(*args: Any, **kwargs: Any) -> Any:
        nonlocal is_unchecked
        is_unchecked = bool(calls)
        module = accelerate.accelerator  # It loads FSDP's files before it calls the hooks.
        watching = replaced(module, load_fsdp_model=partial(load_shards, module.load_fsdp_model))
        try:
            with watching if accelerator.is_fsdp2 else nullcontext():
                return load(*args, **kwargs)
        except _SavedWithLocalSteps as interruption:
            (saved,) = interruption.args
        if _needs_local_steps(accelerator, saved):
            _switch_to_local_steps(accelerator)
            return accelerator.load_state(*args, **kwargs)
        with loading_average(accelerator, saved.source, [pair for _, pair in _pairs(calls)]):
            return load(*args, **kwargs)

    accelerator.load_state = load_state
    accelerator.register_load_state_pre_hook(lambda _, folder: interrupt_if_needed(folder))


def _pairs(calls: list[_Call]) -> list[tuple[_Call, Pair]]:
    """Return each optimizer with its call and its first model, in the order in which local steps number them."""
    pairs: list[tuple[_Call, Pair]] = []
    for call in calls:
        for optimizer in call.optimizers:
            model = next((model for model in call.models if trains(optimizer.optimizer, model)), call.models[0])
            pairs.append((call, Pair(model, optimizer, call.checkpoint_index + len(pairs))))
    return pairs


def _watch_optimizer(accelerator: Accelerator, optimizer: AcceleratedOptimizer, models: list[nn.Module]) -> None:
    """Cover the scripts that load an optimizer's state without `load_state`."""
    base = optimizer.optimizer
    postponed: list[dict[str, Any]] = []

    def before_resume(saved: SavedMethod) -> None:
        if _needs_local_steps(accelerator, saved):
            _switch_to_local_steps(accelerator)
        elif saved.has_rounds and keeps_averaging(accelerator):
            raise ConfigError(
                f'algorithm must be set to "sparse" or "allreduce" to resume from {saved.source} with checkpoint.load, '
                "because it was saved with local steps. To keep those, call decent-opt's prepare()."
            )

    def postpone(_: Optimizer, state: dict[str, Any]) -> dict[str, Any] | None:
        if not _needs_local_steps(accelerator, saved_method_of_group(state["param_groups"][0])):
            return None
        postponed.append(state)
        return base.state_dict()

    def load_postponed(_: Optimizer) -> None:
        if postponed:
            state = postponed.pop()
            # The script may have loaded each rank's own weights, and starting the workers copies rank 0's.
            weights = [copy.deepcopy(model.state_dict()) for model in models]
            _switch_to_local_steps(accelerator)
            for model, own in zip(models, weights, strict=True):
                model.load_state_dict(own)
            optimizer.load_state_dict(state)

    base.register_load_state_dict_pre_hook(postpone)
    base.register_load_state_dict_post_hook(load_postponed)
    if (attached := attached_model_of(base)) is not None:
        attached.before_resume = before_resume
        inner = [getattr(model, "_orig_mod", model) for model in models]
        wrapped = [model for model in inner if isinstance(model, DistributedDataParallel)]
        base.register_step_pre_hook(lambda stepped, *_: check_loaded_state(stepped, wrapped))


def _needs_local_steps(accelerator: Accelerator, saved: SavedMethod | None) -> bool:
    """Return whether a checkpoint's method must take over, or raise `ConfigError` if it must but cannot."""
    calls: list[_Call] = vars(accelerator)[_CALLS]
    if not calls or saved is None or not saved.has_rounds:
        return False
    if keeps_averaging(accelerator) or not all(call.may_switch for call in calls):
        return False
    for call in calls:
        allreduce_config(accelerator, call.source, saved=saved)  # It raises if the engine rules that method out.
    if keeps_sharding(accelerator):
        raise ConfigError(
            f"The model must have one replica per host to resume from {saved.source}, which was saved with local "
            'steps, got one that is sharded across hosts. Set shard_group_size="host", or the size of the saved run. '
            'To continue from the average without local steps, set algorithm="sparse" or "allreduce".'
        )
    return True


@in_integration()
def _switch_to_local_steps(accelerator: Accelerator) -> None:
    """Replace the all-reduce of all prepared models with local steps. This is a collective call."""
    calls: list[_Call] = vars(accelerator)[_CALLS]
    for call in calls:
        for hooks in _state_hooks(accelerator):
            for key in call.hook_ids:
                hooks.pop(key, None)
        for model in call.models:
            _detach(getattr(model, "_orig_mod", model))
    registered = accelerator._custom_objects
    pairs = _pairs(calls)
    calls.clear()
    for call, pair in pairs:
        optimizer = pair.optimizer
        base = optimizer.optimizer
        _prepare_again(accelerator, pair, call.source)
        if (attached := attached_model_of(base)) is not None:
            _put_inside(optimizer, attached.give_way(base, optimizer.optimizer))
        # Accelerate numbers these objects' files, so ours must be where the saved run had it.
        registered.insert(pair.checkpoint_index, registered.pop())


def _detach(model: nn.Module) -> None:
    if isinstance(model, DistributedDataParallel):
        if is_installed(model):
            remove_hook(model)
    elif (attachment := attachment_of(model)) is not None:
        attachment.close()


def _prepare_again(accelerator: Accelerator, pair: Pair, source: Source) -> None:
    """Set up local steps for a prepared model and optimizer, which the script keeps using."""
    model, optimizer, _ = pair

    def prepare(*objects: Any) -> Any:
        _put_inside(optimizer, objects[-1])
        return (model, optimizer) if len(objects) > 1 else optimizer

    with replaced(accelerator, prepare=prepare, prepare_model=lambda _: model):
        prepare_local_steps(accelerator, (pair.module, optimizer.optimizer), source)


def _put_inside(prepared: AcceleratedOptimizer, inner: Optimizer) -> None:
    prepared.__init__(inner, prepared.device_placement, prepared.scaler)  # With a scaler, it also wraps the step.


def _state_hooks(accelerator: Accelerator) -> tuple[dict[int, Any], dict[int, Any]]:
    return accelerator._save_model_state_pre_hook, accelerator._load_model_state_pre_hook


def _hook_ids(accelerator: Accelerator) -> set[int]:
    return {key for hooks in _state_hooks(accelerator) for key in hooks}
