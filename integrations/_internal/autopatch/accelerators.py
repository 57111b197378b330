"""Redirect `accelerator.prepare` in a script's own training loop to `integrations.accelerate.prepare`."""

from __future__ import annotations

import functools
from typing import Any
from weakref import WeakSet

import torch
from torch import nn
from torch.optim import Optimizer

from decent_opt.config import DecentConfig
from decent_opt.integrations._internal.autopatch.after_import import after_import
from decent_opt.integrations._internal.autopatch.averaging import will_meet
from decent_opt.integrations._internal.autopatch.ddp_scripts import in_integration, is_in_integration, trains
from decent_opt.integrations._internal.autopatch.loops import watch_local_steps
from decent_opt.integrations._internal.autopatch.messages import tell_replaced
from decent_opt.integrations._internal.autopatch.options import DEFAULT_ALGORITHM
from decent_opt.optim import Decentralized

Pair = tuple[nn.Module, Optimizer]

_of_trainers: WeakSet[Any] = WeakSet()


def watch_accelerators() -> None:
    """Patch Accelerate so that each prepared model with an optimizer uses decent-opt."""
    after_import("accelerate.state", _connect_cpu_ranks)
    after_import("accelerate.accelerator", _patch_accelerator)
    after_import("decent_opt.integrations.accelerate", _mark_integration)


def leave_to_trainer(accelerator: Any) -> None:
    """Keep the original `prepare` for a Trainer's accelerator, because the Trainer integration does the work."""
    _of_trainers.add(accelerator)


def _connect_cpu_ranks(module: Any) -> None:
    """Make Accelerate connect the ranks on machines without a GPU, where each would otherwise train alone.

    ACCELERATE_USE_CPU has the same effect, but also makes Accelerate ignore DeepSpeed.
    """
    original = module.PartialState._prepare_backend

    @functools.wraps(original)
    def _prepare_backend(self: Any, cpu: bool = False, *args: Any, **kwargs: Any) -> Any:
        return original(self, cpu or not torch.accelerator.is_available(), *args, **kwargs)

    module.PartialState._prepare_backend = _prepare_backend


def _mark_integration(module: Any) -> None:
    """Let our own `prepare` reach the original one, whether a patch or the script itself calls it."""
    module.prepare = in_integration()(module.prepare)


def _patch_accelerator(module: Any) -> None:
    original = module.Accelerator.prepare

    @functools.wraps(original)
    def prepare(self: Any, *objects: Any, **options: Any) -> Any:
        if self in _of_trainers or is_in_integration():
            with in_integration():
                return original(self, *objects, **options)
        pairs = _find_pairs(self, objects)
        if not pairs or self.num_processes == 1:
            return original(self, *objects, **options)
        with in_integration():
            return _prepare(self, objects, pairs)

    module.Accelerator.prepare = prepare


def _prepare(accelerator: Any, objects: tuple[Any, ...], pairs: list[Pair]) -> Any:
    """Prepare the objects, and return them in their original order.

    Models and optimizers without a partner, such as a teacher model, go through Accelerate's original `prepare`.
    """
    from decent_opt.integrations._internal.hugging_face.method import allreduce_config

    paired = {id(item): item for pair in pairs for item in pair}
    others = [item for item in objects if id(item) not in paired]
    unpaired = [item for item in others if isinstance(item, (nn.Module, Optimizer))]
    rest = [item for item in others if not isinstance(item, (nn.Module, Optimizer))]
    ready = {id(item): accelerator.prepare(item) for item in unpaired}
    config = allreduce_config(accelerator, None, default=DEFAULT_ALGORITHM)
    if config is None:
        ready |= _prepare_local_steps(accelerator, pairs, rest)
    else:
        ready |= _prepare_together(accelerator, [*paired.values(), *rest], config)
    names = " and ".join(f"{type(getattr(m, 'module', m)).__name__} with {type(o).__name__}" for m, o in pairs)
    left_alone = [type(item).__name__ for item in unpaired]
    tell_replaced(names, accelerator.num_processes, left_alone, config or DecentConfig.load())
    result = tuple(ready[id(item)] for item in objects)
    return result if len(result) > 1 else result[0]


def _prepare_together(accelerator: Any, objects: list[Any], config: DecentConfig | None) -> dict[int, Any]:
    """Call our `prepare`, and return the prepared objects by the IDs of the given ones."""
    from decent_opt.integrations.accelerate import prepare

    return dict(zip(map(id, objects), prepare(accelerator, *objects, config=config), strict=True))


def _prepare_local_steps(accelerator: Any, pairs: list[Pair], rest: list[Any]) -> dict[int, Any]:
    """Prepare each pair on its own, and all other objects with the last one."""
    from decent_opt.integrations.accelerate import decentralized

    watch_local_steps()
    ready: dict[int, Any] = {}
    first_models = {id(optimizer): (model, optimizer) for model, optimizer in reversed(pairs)}
    for model, optimizer in reversed(first_models.values()):
        is_last = optimizer is pairs[-1][1]
        ready |= _prepare_together(accelerator, [model, optimizer, *(rest if is_last else ())], None)
        engine = ready[id(model)]
        will_meet(engine if hasattr(engine, "decent") else decentralized(ready[id(optimizer)]))
    for model, _ in pairs:
        if id(model) not in ready:  # The optimizer exchanges the parameters of its further models, too.
            ready[id(model)] = accelerator.prepare(model)
    return ready


def _find_pairs(accelerator: Any, objects: tuple[Any, ...]) -> list[Pair]:
    """Pair each plain optimizer with the models that it trains, which may have been prepared earlier."""
    given = [item for item in objects if isinstance(item, nn.Module)]
    found: list[Pair] = []
    for optimizer in objects:
        is_ready = isinstance(optimizer, Decentralized) or hasattr(optimizer, "_is_accelerate_prepared")
        if isinstance(optimizer, Optimizer) and not is_ready:
            models = [model for model in given if trains(optimizer, model)]
            models = models or [model for model in accelerator._models if trains(optimizer, model)]
            found += [(model, optimizer) for model in models]
    return found
