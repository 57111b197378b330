"""Scale the learning rate for the duration of an optimizer's update, by the factor of `step_scale.py`.

The last of the optimizer's step pre-hooks scales the rate, and the first of its post-hooks restores it. So schedulers,
logs, closures and other hooks see only the script's values, in every engine, and the optimizer's state is not touched.
If a subclass extends `step`, the two enclose only its call of the known `step`, since the rest may set the rate itself.

Decoupled weight decay is proportional to the rate, and is therefore divided by the factor. With SGD, the factor
raises the threshold of gradient clipping instead. Optimizers that `replica/known_updates.py` does not list are left
alone, with a warning.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple
from weakref import ref

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from decent_opt._compile import untraced
from decent_opt._private_api import SCALED_STEPS
from decent_opt._warnings import warn_for_job
from decent_opt.local_steps.local_step import LocalStep
from decent_opt.local_steps.step_scale import StepScale
from decent_opt.monitoring.optimizer_events import closure_in, with_closure
from decent_opt.replica.base_step import enclose_base_step, inherits_step
from decent_opt.replica.ddp_ignored import is_ddp_ignored
from decent_opt.replica.known_updates import Group, Update, known_class, uses_rate
from decent_opt.replica.optimizer_step import Scaling, called

logger = logging.getLogger(__name__)

_STEPS_TO_REACH_BASE = 32  # A subclass or a loss scaler may skip the first updates.

# The hooks outlast a worker. If an optimizer is wrapped again, they serve the new one.
_owners: WeakIdKeyDictionary = WeakIdKeyDictionary()
_extended: WeakIdKeyDictionary = WeakIdKeyDictionary()  # subclasses, with whether they have called the known `step`
_is_clipping = ContextVar("is_clipping", default=False)


class _Change(NamedTuple):
    """A hyperparameter that differs from the script's during an update."""

    group: Group
    key: str
    original: Any
    scaled: Any
    is_in_place: bool = False


class ScaledSteps:
    """Applies the factor to the optimizers of one worker, if its algorithm has one."""

    def __init__(self, local_step: LocalStep) -> None:
        self._local_step = local_step
        self._changes: list[_Change] = []
        self._largest_factor: float | None = None
        self._is_released = False
        self._active_steps = 0

    def attach(self) -> None:
        """Register the hooks, or move them inside any that were added since. Do not call this from a step hook."""
        step_scale = self._local_step.algorithm.step_scale
        for optimizer in [] if step_scale is None else step_scale.updates:
            base = known_class(optimizer)
            if base is not None and not inherits_step(optimizer, base):
                _extended.setdefault(optimizer, False)
                enclose_base_step(base, _scale_base_step)
            else:
                SCALED_STEPS.check()
                if optimizer not in _owners:
                    optimizer.register_step_pre_hook(_before_update)
                    handle = optimizer.register_step_post_hook(_after_update)
                    optimizer._optimizer_step_post_hooks.move_to_end(handle.id, last=False)  # type: ignore[attr-defined]
                _move_hook_last(optimizer)
            _owners[optimizer] = ref(self)

    def release(self) -> None:
        """Leave all further steps of the optimizers as they are."""
        self._is_released = True

    @contextmanager
    def restoring(self) -> Iterator[None]:
        """Enclose a call of `step`, which skips its post-hooks if it raises."""
        try:
            yield
        finally:
            self.restore()

    @property
    def is_active(self) -> bool:
        """Whether the next step is a local one, and the algorithm has a factor for it."""
        step = self._local_step
        has_factor = step.algorithm.step_scale is not None and not self._is_released
        return has_factor and step.workers() > 1 and not (step.averages_gradients or step.quantizes_gradients)

    @untraced
    def scale(self, optimizer: Optimizer, scaling: Scaling) -> None:
        """Sample the gradients, and scale the rates. With ZeRO, a step calls this once for each partition."""
        algorithm = self._local_step.algorithm
        step_scale = algorithm.step_scale
        if not self.is_active or self._changes or step_scale is None or optimizer not in step_scale.updates:
            return
        update = step_scale.updates[optimizer]
        if algorithm.transport.size > 1:  # Otherwise rank 0 of this island measures.
            _observe(step_scale, optimizer, update, scaling)
        if not update.normalizes:
            return
        # DDP would not average the gradients of the parameters that it ignores either.
        groups = [g for g in optimizer.param_groups if uses_rate(g) and not all(map(is_ddp_ignored, g["params"]))]
        factors = [self._factor(step_scale, g["lr"], update.size(g, step_scale.measured.rms)) for g in groups]
        for group, factor in zip(groups, factors, strict=True):
            if isinstance(group["lr"], Tensor):  # Groups may share it.
                factor = min(one for other, one in zip(groups, factors, strict=True) if other["lr"] is group["lr"])
            self._largest_factor = max(self._largest_factor or 1.0, factor)
            if factor > 1:
                self._change(group, "lr", factor)
            if group.get("weight_decay") and update.decouples_decay(optimizer, group):
                if update.compiles_decay:  # A graph takes any tensor, so this is one even while the factor is 1.
                    decay = torch.as_tensor(group["weight_decay"] / factor, dtype=torch.float32, device="cpu")
                    self._replace(group, "weight_decay", decay)
                elif factor > 1:
                    self._change(group, "weight_decay", 1 / factor)

    def clipping_factor(self, parameters: list[Tensor], max_norm: float) -> float:
        """Return the factor on `max_norm` if an optimizer like SGD steps any of these parameters, and otherwise 1."""
        step_scale = self._local_step.algorithm.step_scale
        updates = {} if step_scale is None else step_scale.updates
        groups = [group for one, update in updates.items() if not update.normalizes for group in one.param_groups]
        if step_scale is None or not groups or not self.is_active:
            return 1.0
        clipped = {id(p): p.numel() for p in parameters if p.requires_grad}
        update_rms = float(max_norm) / max(1, sum(clipped.values())) ** 0.5
        # Under FSDP2, the script clips DTensors, and the optimizer steps their shards.
        groups = [g for g in groups if uses_rate(g) and any(id(getattr(p, "whole", p)) in clipped for p in g["params"])]
        return min((self._factor(step_scale, group["lr"], update_rms) for group in groups), default=1.0)

    def _factor(self, step_scale: StepScale, rate: float | Tensor, update_rms: float) -> float:
        return min(step_scale.measured.factor(rate, update_rms), math.sqrt(self._local_step.workers()))

    def _change(self, group: Group, key: str, factor: float) -> None:
        value = group[key]
        if not isinstance(value, Tensor):
            self._replace(group, key, value * factor)
        elif not any(change.scaled is value for change in self._changes):
            # A compiled or captured step refers to this very tensor.
            self._changes.append(_Change(group, key, value.clone(), value.mul_(factor), is_in_place=True))

    def _replace(self, group: Group, key: str, value: float | Tensor) -> None:
        self._changes.append(_Change(group, key, group[key], value))
        group[key] = value

    @untraced
    def restore(self) -> None:
        """Put the script's values back."""
        while self._changes:
            group, key, original, scaled, is_in_place = self._changes.pop()
            if is_in_place:
                scaled.copy_(original)
            elif group[key] is scaled:  # Otherwise the step has raised, and the script has set another value since.
                group[key] = original

    def end_step(self) -> float | None:
        """Return the step's largest factor, or None if no rate could have one. Warn once about unknown optimizers."""
        algorithm = self._local_step.algorithm
        if algorithm.step_scale is not None and algorithm.transport.rank == 0 and self.is_active:
            self._active_steps += 1
            if self._active_steps == 1:
                _warn_of_unknown(algorithm.step_scale.unknown)
            elif self._active_steps == _STEPS_TO_REACH_BASE:
                _warn_of_unknown(one for one in algorithm.step_scale.updates if not _extended.get(one, True))
        factor = self._largest_factor
        self._largest_factor = None
        return factor


@untraced
def clip_for_mean(
    clip: Callable[..., Tensor],
    workers: Iterable[ScaledSteps],
    parameters: Tensor | Iterable[Tensor],
    max_norm: float,
    norm_type: float = 2.0,
    *args: Any,
    **kwargs: Any,
) -> Tensor:
    """Call a `clip_grad_norm_` so that it shortens the mean of the workers' SGD steps as it would DDP's step."""
    parameters = [parameters] if isinstance(parameters, Tensor) else list(parameters)
    if norm_type == 2 and not _is_clipping.get():  # Accelerate's function calls torch's.
        max_norm = max_norm * max((one.clipping_factor(parameters, max_norm) for one in workers), default=1.0)
    token = _is_clipping.set(True)
    try:
        return clip(parameters, max_norm, norm_type, *args, **kwargs)
    finally:
        _is_clipping.reset(token)


@untraced
def _before_update(optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    steps: ScaledSteps | None = _owners[optimizer]()
    if steps is None or not steps.is_active:
        return None
    # The closure computes the gradients, and is the script's code: Lightning's `training_step` runs in it.
    closure = closure_in(args, kwargs)
    arguments = None if closure is None else with_closure(args, kwargs, called(closure))
    steps.scale(optimizer, Scaling.of(optimizer))
    return arguments


@untraced
def _after_update(optimizer: Optimizer, *_: object) -> None:
    if (steps := _owners[optimizer]()) is not None:
        steps.restore()
        _move_hook_last(optimizer)


def _move_hook_last(optimizer: Any) -> None:
    hooks = optimizer._optimizer_step_pre_hooks
    for key in [key for key, hook in hooks.items() if hook is _before_update]:
        hooks.move_to_end(key)


def _scale_base_step(
    base: type[Optimizer], update: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
) -> Any:
    """Scale the update of a known `step`, if a subclass has called it."""
    optimizer = args[0]
    if type(optimizer) is base or (steps := _enter_base_step(optimizer)) is None:
        return update(*args, **kwargs)
    with steps.restoring():
        args, kwargs = _before_update(optimizer, args, kwargs) or (args, kwargs)
        return update(*args, **kwargs)


@untraced
def _enter_base_step(optimizer: Optimizer) -> ScaledSteps | None:
    if optimizer not in _extended:
        return None
    _extended[optimizer] = True
    steps: ScaledSteps | None = _owners[optimizer]()
    return steps


def _observe(step_scale: StepScale, optimizer: Optimizer, update: Update, scaling: Scaling) -> None:
    """Sample what the optimizer is about to normalize."""
    step_scale.observe(((p, p.grad) for group in optimizer.param_groups for p in group["params"]), scaling.grad_scale)
    if update.momentum is not None:
        for group in optimizer.param_groups:
            key, weight = update.momentum(group)
            states = {p: optimizer.state.get(p, {}) for p in group["params"] if p.grad is not None}
            momenta = {p: state[key] if key in state else torch.zeros_like(p) for p, state in states.items()}
            step_scale.include_momenta(momenta, weight)


def _warn_of_unknown(optimizers: Iterable[Optimizer]) -> None:
    if names := " and ".join(type(optimizer).__name__ for optimizer in optimizers):
        warn_for_job(
            logger,
            "The local steps of %s are not scaled, because its update rule is unknown. If it normalizes its update, "
            'as Adam does, the model learns more slowly than with DDP: raise the learning rate, or use "sparse". Set '
            "scale_steps=False to silence this.",
            names,
        )
