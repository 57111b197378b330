"""Redirect `accelerator.prepare` in a script's own training loop to `integrations.accelerate.prepare`."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from torch import nn
from torch.optim import Optimizer

from decent_opt.integrations._internal.autopatch.after_import import after_import
from decent_opt.integrations._internal.autopatch.averaging import will_meet
from decent_opt.integrations._internal.autopatch.messages import tell_replaced
from decent_opt.optim import Decentralized

Pair = tuple[nn.Module, Optimizer]


def watch_accelerators() -> None:
    """Patch Accelerate so that each model and optimizer prepared together use decentralized training."""
    after_import("accelerate.accelerator", _patch_accelerator)


def _patch_accelerator(module: Any) -> None:
    plain = module.Accelerator.prepare

    @functools.wraps(plain)
    def prepare(self: Any, *objects: Any, **options: Any) -> Any:
        pairs = _find_pairs(self, objects)
        if not pairs or self.num_processes == 1:
            return plain(self, *objects, **options)
        with _original_prepare(self, plain):
            return _prepare(self, objects, pairs)

    prepare.plain = plain  # type: ignore[attr-defined]
    module.Accelerator.prepare = prepare


@contextmanager
def _original_prepare(accelerator: Any, plain: Callable[..., Any]) -> Iterator[None]:
    """Restore the accelerator's original `prepare` inside the context, so that our `prepare` can call it."""
    accelerator.prepare = plain.__get__(accelerator)
    try:
        yield
    finally:
        del accelerator.prepare


def _prepare(accelerator: Any, objects: tuple[Any, ...], pairs: list[Pair]) -> Any:
    """Prepare each model and optimizer pair separately, and return all objects in their original order.

    Unpaired models and optimizers, such as a teacher model, go through Accelerate's original `prepare`. All other
    objects are prepared with the last pair.
    """
    from decent_opt.integrations.accelerate import decentralized, prepare

    paired = {id(item) for pair in pairs for item in pair}
    unpaired = [item for item in objects if isinstance(item, (nn.Module, Optimizer)) and id(item) not in paired]
    rest = [item for item in objects if id(item) not in paired | {id(item) for item in unpaired}]
    ready = {id(item): accelerator.prepare(item) for item in unpaired}
    for model, optimizer in pairs:
        given = (model, optimizer, *(rest if optimizer is pairs[-1][1] else ()))
        ready |= zip(map(id, given), prepare(accelerator, *given), strict=True)
        engine = ready[id(model)]
        will_meet(engine if hasattr(engine, "decent") else decentralized(ready[id(optimizer)]))
    names = [f"{type(getattr(m, 'module', m)).__name__} with {type(o).__name__}" for m, o in pairs]
    tell_replaced(" and ".join(names), accelerator.num_processes, [type(item).__name__ for item in unpaired])
    result = tuple(ready[id(item)] for item in objects)
    return result if len(result) > 1 else result[0]


def _find_pairs(accelerator: Any, objects: tuple[Any, ...]) -> list[Pair]:
    """Pair each plain optimizer with the model that it trains, which may have been prepared earlier."""
    models = [item for item in (*objects, *accelerator._models) if isinstance(item, nn.Module)]
    found: list[Pair] = []
    for optimizer in objects:
        is_ready = isinstance(optimizer, Decentralized) or hasattr(optimizer, "_is_accelerate_prepared")
        if isinstance(optimizer, Optimizer) and not is_ready:
            stepped = {id(p) for group in optimizer.param_groups for p in group["params"]}
            found += [(model, optimizer) for model in models if stepped & {id(p) for p in model.parameters()}][:1]
    return found
