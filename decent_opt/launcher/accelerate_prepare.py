"""Hand the objects of an unmodified Accelerate script to `integrations.accelerate.prepare`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from decent_opt._patching import replaced
from decent_opt.config import DecentConfig, Source
from decent_opt.errors import Unsupported
from decent_opt.exchange.attachment import attachment_of
from decent_opt.integrations import accelerate
from decent_opt.integrations._internal.hugging_face.accelerate_resume import keep_averaging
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
from decent_opt.launcher.ddp_scripts import ddp_around
from decent_opt.launcher.decision import (
    may_stay_plain,
    train_plain,
)
from decent_opt.launcher.messages import (
    announce,
    print_rank0,
    tell_one_shard_group,
    tell_replaced,
)
from decent_opt.launcher.own_loops import needs_identical_replicas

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
    if config is None:
        raise needs_identical_replicas(load_options(None, accelerator.state.deepspeed_plugin), "accelerate")
    keep_averaging(accelerator)
    choose_sharding(accelerator, options_for_shard_groups(source) is None)
    with _reusing_wrappers(accelerator, dict(zip(map(id, objects), placements or (), strict=False))) as prepared:
        ready = {id(item): accelerator.prepare(item) for item in unpaired}
        try:
            with may_stay_plain(source):
                trained = {id(item): item for pair in pairs for item in pair}.values()
                ready |= _prepare(accelerator, [*trained, *rest])
        except Unsupported as error:  # It may come before or after Accelerate has prepared the objects.
            train_plain(type(pairs[0][0]).__name__, error, *(model for model, _ in pairs), source=source)
            if remaining := [item for item in objects if id(item) not in prepared]:
                accelerator.prepare(*remaining)
            ready = prepared
        else:
            _announce_pairs(accelerator, pairs, ready, unpaired, config)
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


def _prepare(accelerator: Any, objects: list[Any]) -> dict[int, Any]:
    return dict(zip(map(id, objects), accelerate.prepare(accelerator, *objects), strict=True))


def _announce_pairs(
    accelerator: Any,
    pairs: list[Pair],
    ready: dict[int, Any],
    unpaired: list[Any],
    config: DecentConfig,
) -> None:
    names = " and ".join(f"{type(getattr(m, 'module', m)).__name__} with {type(o).__name__}" for m, o in pairs)
    left_alone = [type(item).__name__ for item in unpaired]
    models = [ready[id(model)] for model, _ in pairs]
    if all(isinstance(m, DistributedDataParallel) and not attachment_of(m) for m in models):
        return  # The user has been told that its own hook runs.
    describe_training(accelerator, names, left_alone, config, None, models)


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
