"""Hand the objects of an unmodified Accelerate script to `integrations.accelerate.prepare`."""

from __future__ import annotations

import functools
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from decent_opt._patching import replaced
from decent_opt.collectives.attachment import attachment_of
from decent_opt.config import DecentConfig, Source
from decent_opt.errors import Unsupported
from decent_opt.integrations import accelerate
from decent_opt.integrations._internal.hugging_face.accelerate_local_steps import save_state_alone
from decent_opt.integrations._internal.hugging_face.allreduce import takes_local_steps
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
from decent_opt.integrations._internal.hugging_face.method import allreduce_config
from decent_opt.integrations._internal.hugging_face.sharding import options_for_shard_groups
from decent_opt.integrations._internal.launcher.averaging import register_for_averaging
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
from decent_opt.integrations._internal.launcher.reads import follow_engine, follow_reads, read
from decent_opt.integrations._internal.launcher.rendezvous import Point
from decent_opt.integrations._internal.launcher.scalars import with_shared_norm
from decent_opt.integrations._internal.launcher.skips import follow_skips
from decent_opt.integrations._internal.launcher_state import script

Pair = tuple[nn.Module, Optimizer]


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
    config = allreduce_config(accelerator, None)
    source = with_plugin(None, accelerator.state.deepspeed_plugin)
    choose_sharding(accelerator, options_for_shard_groups(source) is None)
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
            if config is not None:
                _follow_saved_method(accelerator, pairs, ready)
    result = tuple(ready[id(item)] for item in objects)
    return result if len(result) > 1 else result[0]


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
        announce(attachment, what, how, left_alone)
    else:  # local steps, or ZeRO with shard groups
        tell_replaced(what + how, accelerator.num_processes, left_alone, load_options(source, plugin), running)


def _attach(accelerator: Any, pairs: list[Pair], rest: list[Any], config: DecentConfig | None) -> dict[int, Any]:
    """Prepare the pairs and the other objects, and return the results by the IDs of the given objects."""
    if config is None:
        return _attach_local_steps(accelerator, pairs, rest)
    objects = [*{id(item): item for pair in pairs for item in pair}.values(), *rest]
    return _prepare(accelerator, objects)


def _attach_local_steps(accelerator: Any, pairs: list[Pair], rest: list[Any]) -> dict[int, Any]:
    """Prepare each optimizer with its first model, and the other objects with the last optimizer."""
    enable_local_steps()
    ready: dict[int, Any] = {}
    for model, optimizer in pairs:
        if id(optimizer) in ready:
            ready[id(model)] = accelerator.prepare(model)
            continue
        ready |= _prepare(accelerator, [model, optimizer, *(rest if optimizer is pairs[-1][1] else ())])
        _follow_local_steps(accelerator, model, ready[id(model)], ready[id(optimizer)])
    return ready


def _follow_local_steps(accelerator: Any, model: nn.Module, prepared: Any, optimizer: Optimizer) -> None:
    """Average the replicas where the script expects them to be equal, given the prepared model and optimizer."""
    if hasattr(prepared, "decent"):
        follow_engine(prepared)
        return
    decentralized = accelerate.decentralized(optimizer)
    register_for_averaging(decentralized)
    follow_reads(model, decentralized, is_sharded(accelerator))
    if accelerator.num_processes > 1:  # Otherwise no wrapper keeps the hook out of the model's pickles.
        follow_skips(prepared, decentralized.skip_step)
    wrap_clipping(accelerator, with_shared_norm)
    _allow_lone_saves(accelerator)


def _follow_saved_method(accelerator: Any, pairs: list[Pair], ready: dict[int, Any]) -> None:
    """Call `_follow_local_steps` after a load that replaces the all-reduce with the method of its checkpoint."""
    load_state = accelerator.load_state
    first, optimizer = (ready[id(item)] for item in pairs[0])
    had_rounds: list[bool] = []  # Loads are nested, and only the one that changes the method counts.

    def has_rounds() -> bool:
        return bool(first.decent.config.has_rounds if hasattr(first, "decent") else takes_local_steps([optimizer]))

    def before_load(*_: object) -> None:
        had_rounds.append(has_rounds())

    def after_load(*_: object) -> None:
        if had_rounds.pop() or not has_rounds():
            return
        enable_local_steps()
        first_models: dict[int, nn.Module] = {}
        for model, base in pairs:
            if first_models.setdefault(id(base), model) is model:
                _follow_local_steps(accelerator, model, ready[id(model)], ready[id(base)])
        _announce_pairs(accelerator, pairs, ready, [], None, " (as in the checkpoint)")

    @functools.wraps(load_state)
    def load_and_follow(*args: Any, **kwargs: Any) -> Any:
        before_load()
        result = load_state(*args, **kwargs)
        after_load()
        return result

    accelerator.load_state = load_and_follow
    if not hasattr(first, "decent"):
        for base in {id(base): base for _, base in pairs}.values():
            base.register_load_state_dict_pre_hook(before_load)
            base.register_load_state_dict_post_hook(after_load)


def _allow_lone_saves(accelerator: Any) -> None:
    """Let `save_state` write the average and this rank's optimizer state if only some ranks call it."""
    save_state = accelerator.save_state

    @functools.wraps(save_state)
    def save_together_or_alone(*args: Any, **kwargs: Any) -> Any:
        if (rendezvous := script.rendezvous) is None or rendezvous.all_arrive(Point.SAVE):
            return save_state(*args, **kwargs)
        if any(reads.lone is None or reads.rounds.sharded_state is not None for reads in script.reads):
            rendezvous.fail(
                "save_state must be called on all ranks if the model or the optimizer's state is sharded, but rank "
                f"{rendezvous.rank} called it without the others."
            )
        read()
        return save_state_alone(accelerator, *args, **kwargs)

    accelerator.save_state = save_together_or_alone


def _prepare(accelerator: Any, objects: list[Any]) -> dict[int, Any]:
    return dict(zip(map(id, objects), accelerate.prepare(accelerator, *objects), strict=True))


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
    """Make the accelerator keep the wrappers of models that it has prepared before.

    Args:
        placements: The script's `device_placement` by object ID, which our `prepare` does not take.

    Yields:
        The results of `accelerator.prepare` inside the context so far, by the IDs of the given objects.
    """
    prepared: dict[int, Any] = {}
    prepare = accelerator.prepare
    prepare_model = accelerator.prepare_model

    def place(*objects: Any) -> Any:
        result = prepare(*objects, device_placement=[placements.get(id(o)) for o in objects] if placements else None)
        prepared.update(zip(map(id, objects), result if len(objects) > 1 else [result], strict=True))
        return result

    def reuse_model(model: nn.Module, *args: Any, **kwargs: Any) -> Any:
        ddp = ddp_around(model) if model in accelerator._models else None
        return prepare_model(model, *args, **kwargs) if ddp is None else ddp

    with replaced(accelerator, prepare=place, prepare_model=reuse_model):
        yield prepared
