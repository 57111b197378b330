"""Hand the objects of an unmodified Accelerate script to `integrations.accelerate.prepare`.

A script calls `prepare` before `load_state`, so a resumed run first gets the launcher's default method. If the
checkpoint was saved with local steps, the same models and optimizers are prepared again, inside their old wrappers.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from accelerate import DistributedType
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from decent_opt._patching import replaced
from decent_opt.collectives.attachment import attachment_of
from decent_opt.config import DecentConfig, Source
from decent_opt.errors import Unsupported
from decent_opt.integrations import accelerate
from decent_opt.integrations._internal.ddp.script_hooks import is_installed, remove_hook
from decent_opt.integrations._internal.hugging_face.accelerate_allreduce import attached_models
from decent_opt.integrations._internal.hugging_face.clipping import wrap_clipping
from decent_opt.integrations._internal.hugging_face.layout import (
    choose_sharding,
    has_one_shard_group,
    has_own_parallelism,
    is_sharded,
    keeps_sharding,
    load_options,
    with_plugin,
)
from decent_opt.integrations._internal.hugging_face.method import ALLREDUCE, allreduce_config
from decent_opt.integrations._internal.hugging_face.run_file import saved_method
from decent_opt.integrations._internal.hugging_face.sharding import launcher_keeps_sharding
from decent_opt.integrations._internal.launcher.averaging import average_before, register_for_averaging
from decent_opt.integrations._internal.launcher.ddp_scripts import ddp_around
from decent_opt.integrations._internal.launcher.decision import (
    may_stay_plain,
    train_plain,
)
from decent_opt.integrations._internal.launcher.messages import (
    announce,
    print_rank0,
    tell_one_shard_group,
    tell_replaced,
)
from decent_opt.integrations._internal.launcher.optimizers import enable_local_steps
from decent_opt.integrations._internal.launcher.rendezvous import Point
from decent_opt.integrations._internal.launcher.scalars import with_shared_norm
from decent_opt.integrations._internal.launcher.skips import follow_skips
from decent_opt.integrations._internal.launcher_state import script

Pair = tuple[nn.Module, Optimizer]

_CALLS = "_decent_prepare_calls"  # The attribute of an accelerator that lists its `_Call`s.


class SavedWithLocalSteps(Exception):
    """Interrupts `load_state` before anything is loaded, so that the run can change its method."""


@dataclass
class _Call:
    """A call of `prepare` that has attached the all-reduce to DDP models, and what it has added to the accelerator."""

    pairs: list[Pair]
    hook_ids: set[int]
    checkpoint_index: int  # The number of objects that were registered for checkpointing before it.


def prepare_pairs(accelerator: Any, objects: tuple[Any, ...], pairs: list[Pair], placements: list[Any] | None) -> Any:
    """Prepare the objects, and return them in their original order.

    Args:
        pairs: Each optimizer with each model that it trains. Other models, such as a teacher, are prepared as usual.
        placements: Accelerate's argument `device_placement`.
    """
    paired = {id(item) for pair in pairs for item in pair}
    others = [item for item in objects if id(item) not in paired]
    unpaired = [item for item in others if isinstance(item, (nn.Module, Optimizer))]
    rest = [item for item in others if not isinstance(item, (nn.Module, Optimizer))]
    config = allreduce_config(accelerator, None, default=ALLREDUCE)
    source = with_plugin(None, accelerator.state.deepspeed_plugin)
    choose_sharding(accelerator, launcher_keeps_sharding(accelerator.state.deepspeed_plugin))
    with _reusing_wrappers(accelerator, dict(zip(map(id, objects), placements or (), strict=False))) as prepared:
        ready = {id(item): accelerator.prepare(item) for item in unpaired}
        try:
            with may_stay_plain(source):
                ready |= _attach(accelerator, pairs, rest, config)
        except Unsupported as error:  # It may come before or after Accelerate has prepared the objects.
            train_plain(type(pairs[0][0]).__name__, error, *(model for model, _ in pairs), source=source)
            if remaining := [item for item in objects if id(item) not in prepared]:
                accelerator.prepare(*remaining)
            ready = prepared
        else:
            _announce_pairs(accelerator, pairs, ready, unpaired, config)
    result = tuple(ready[id(item)] for item in objects)
    return result if len(result) > 1 else result[0]


@contextmanager
def switching_to_local_steps(accelerator: Any) -> Iterator[None]:
    """Replace the all-reduce of all prepared models with local steps, whose state the block then loads. Collective."""
    calls: list[_Call] = vars(accelerator)[_CALLS]
    earlier = list(calls)
    calls.clear()
    for call in earlier:
        for hooks in _state_hooks(accelerator):
            for key in call.hook_ids:
                hooks.pop(key, None)
    added = 0
    switched = []
    for call in earlier:
        for model, _ in call.pairs:
            if (ddp := ddp_around(model)) is not None and is_installed(ddp):
                remove_hook(ddp)
        registered = accelerator._custom_objects
        count = len(registered)
        with _reusing_wrappers(accelerator, {}):
            ready = _attach_local_steps(accelerator, call.pairs, [])
        # Accelerate numbers these objects' files, so ours must be where the saved run had them.
        for position in range(count, len(registered)):
            registered.insert(call.checkpoint_index + added, registered.pop(position))
            added += 1
        switched.append((call.pairs, ready))
    yield
    for pairs, ready in switched:
        _announce_pairs(accelerator, pairs, ready, [], None, " (as in the checkpoint)")


def describe_training(
    accelerator: Any,
    what: str,
    left_alone: list[str],
    source: Source,
    running: DecentConfig | None,
    models: list[nn.Module],
) -> None:
    """Report what a Trainer or a script trains with this accelerator, and how. This is a collective call.

    Args:
        models: The trained models, in their wrappers or engines.
    """
    plugin = accelerator.state.deepspeed_plugin
    framework = "ZeRO" if plugin is not None else f"FSDP{2 if accelerator.is_fsdp2 else 1}"
    how = f", sharded by {framework}" if is_sharded(accelerator) else ""
    attachment = max(filter(None, map(attachment_of, models)), key=lambda one: one.has_collectives, default=None)
    has_collectives = any(map(ddp_around, accelerator._models)) if attachment is None else attachment.has_collectives
    if not keeps_sharding(accelerator) and has_one_shard_group(accelerator, source):
        tell_one_shard_group(what, framework)
    elif accelerator.num_processes > 1 and has_own_parallelism(accelerator) and not has_collectives:
        print_rank0(f"{what} trains unchanged, because it has no data parallelism across hosts.")
    elif attachment is not None:
        announce(attachment, what, how, load_options(None, plugin), left_alone)
    else:  # local steps, or ZeRO with shard groups
        config = load_options(source, plugin)
        tell_replaced(what + how, accelerator.num_processes, left_alone, config, running, load_options(None, plugin))


def _attach(accelerator: Any, pairs: list[Pair], rest: list[Any], config: DecentConfig | None) -> dict[int, Any]:
    """Prepare the pairs and the other objects, and return the results by the IDs of the given objects."""
    if config is None:
        return _attach_local_steps(accelerator, pairs, rest)
    objects = [*{id(item): item for pair in pairs for item in pair}.values(), *rest]
    if accelerator.distributed_type in (DistributedType.DEEPSPEED, DistributedType.FSDP):
        return _prepare(accelerator, objects, config)
    calls = _watch_checkpoints(accelerator)
    before = _hook_ids(accelerator)
    ready = _prepare(accelerator, objects, config)
    calls.append(_Call(pairs, _hook_ids(accelerator) - before, len(accelerator._custom_objects)))
    return ready


def _attach_local_steps(accelerator: Any, pairs: list[Pair], rest: list[Any]) -> dict[int, Any]:
    """Prepare each optimizer with its first model, and the other objects with the last optimizer."""
    enable_local_steps()
    ready: dict[int, Any] = {}
    for model, optimizer in pairs:
        if id(optimizer) in ready:
            ready[id(model)] = accelerator.prepare(model)
            continue
        ready |= _prepare(accelerator, [model, optimizer, *(rest if optimizer is pairs[-1][1] else ())], None)
        engine = ready[id(model)]
        if hasattr(engine, "decent"):
            register_for_averaging(engine)
        else:
            decentralized = accelerate.decentralized(ready[id(optimizer)])
            register_for_averaging(decentralized)
            average_before(model, decentralized.local_worker, "eval")
            if accelerator.num_processes > 1:  # Otherwise no wrapper keeps the hook out of the model's pickles.
                follow_skips(engine, decentralized.skip_step)
            wrap_clipping(accelerator, with_shared_norm)
            _require_all_ranks_to_save(accelerator)
    return ready


def _require_all_ranks_to_save(accelerator: Any) -> None:
    """Make `save_state` raise, instead of waiting until the timeout, if only some ranks call it."""
    save_state = accelerator.save_state

    @functools.wraps(save_state)
    def save_together(*args: Any, **kwargs: Any) -> Any:
        if (rendezvous := script.rendezvous) is not None and not rendezvous.all_arrive(Point.SAVE):
            rendezvous.fail(
                "save_state must be called on all ranks with local steps, because each has its own optimizer state, "
                f"but rank {rendezvous.rank} called it without the others. Remove the check for the main process "
                "around it, or run with --config allreduce."
            )
        return save_state(*args, **kwargs)

    accelerator.save_state = save_together


def _prepare(accelerator: Any, objects: list[Any], config: DecentConfig | None) -> dict[int, Any]:
    count = len(attached_models(accelerator))
    prepared = accelerate.prepare(accelerator, *objects, config=config)
    if config is not None:  # It includes the launcher's default, which must not override a checkpoint's method.
        engines = [item.decent for item in prepared if hasattr(item, "decent")]
        for owner in (*attached_models(accelerator)[count:], *engines):
            owner.requested = load_options(None, accelerator.state.deepspeed_plugin)
    return dict(zip(map(id, objects), prepared, strict=True))


def _announce_pairs(
    accelerator: Any,
    pairs: list[Pair],
    ready: dict[int, Any],
    unpaired: list[Any],
    config: DecentConfig | None,
    remark: str = "",
) -> None:
    names = " and ".join(f"{type(getattr(m, 'module', m)).__name__} with {type(o).__name__}" for m, o in pairs)
    left_alone = [type(item).__name__ for item in unpaired]
    models = [ready[id(model)] for model, _ in pairs]
    running = None
    if config is not None and all(isinstance(m, DistributedDataParallel) and not attachment_of(m) for m in models):
        return  # The user has been told that its own hook runs.
    if config is None:
        model, optimizer = (ready[id(item)] for item in pairs[0])
        owner = getattr(model, "decent", None) or accelerate.decentralized(optimizer)
        running = owner.rounds.config if hasattr(owner, "rounds") else None
    describe_training(accelerator, names + remark, left_alone, config, running, models)


@contextmanager
def _reusing_wrappers(accelerator: Any, placements: dict[int, Any]) -> Iterator[dict[int, Any]]:
    """Make the accelerator keep the wrappers of objects that it has prepared before.

    Args:
        placements: The script's `device_placement` by object ID, which our `prepare` does not take.

    Yields:
        The results of `accelerator.prepare` inside the context so far, by the IDs of the given objects.
    """
    prepared: dict[int, Any] = {}
    prepare = accelerator.prepare
    prepare_model = accelerator.prepare_model
    prepare_optimizer = accelerator.prepare_optimizer

    def place(*objects: Any) -> Any:
        result = prepare(*objects, device_placement=[placements.get(id(o)) for o in objects] if placements else None)
        prepared.update(zip(map(id, objects), result if len(objects) > 1 else [result], strict=True))
        return result

    def reuse_model(model: nn.Module, *args: Any, **kwargs: Any) -> Any:
        ddp = ddp_around(model) if model in accelerator._models else None
        return prepare_model(model, *args, **kwargs) if ddp is None else ddp

    def reuse_optimizer(optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
        base = getattr(optimizer, "base", optimizer)
        wrapper = next((wrapper for wrapper in accelerator._optimizers if wrapper.optimizer is base), None)
        if wrapper is None:
            return prepare_optimizer(optimizer, *args, **kwargs)
        wrapper.__init__(optimizer, wrapper.device_placement, wrapper.scaler)
        return wrapper

    with replaced(accelerator, prepare=place, prepare_model=reuse_model, prepare_optimizer=reuse_optimizer):
        yield prepared


def _watch_checkpoints(accelerator: Any) -> list[_Call]:
    """Return the accelerator's list of calls, and on first use add the hook that raises `SavedWithLocalSteps`."""
    if _CALLS not in vars(accelerator):
        vars(accelerator)[_CALLS] = []

        def check_method(models: list[nn.Module], folder: str) -> None:
            if vars(accelerator)[_CALLS]:
                saved = saved_method(folder, None)
                if allreduce_config(accelerator, None, default=ALLREDUCE, saved=saved) is None:
                    raise SavedWithLocalSteps

        accelerator.register_load_state_pre_hook(check_method)
    calls: list[_Call] = vars(accelerator)[_CALLS]
    return calls


def _state_hooks(accelerator: Any) -> tuple[dict[int, Any], dict[int, Any]]:
    return accelerator._save_model_state_pre_hook, accelerator._load_model_state_pre_hook


def _hook_ids(accelerator: Any) -> set[int]:
    return {key for hooks in _state_hooks(accelerator) for key in hooks}
