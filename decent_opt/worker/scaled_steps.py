"""Scale the learning rate for the duration of an optimizer's update, by the factor of `algorithms/step_scale.py`.

The last of the optimizer's step pre-hooks scales the rate, and the first of its post-hooks restores it. So schedulers,
logs, closures and other hooks see only the script's values, in every engine, and the optimizer's state is not touched.
Decoupled weight decay is proportional to the rate, and is therefore divided by the factor. With SGD, the factor
raises the threshold of gradient clipping instead.
"""

from __future__ import annotations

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
from decent_opt.algorithms.step_scale import StepScale
from decent_opt.state.ddp_ignored import is_ddp_ignored
from decent_opt.worker.local_step import LocalStep, Scaling, called, closure_in, with_closure

# These add weight decay to the gradient, and have no option that says so.
_WITH_L2_PENALTY = (torch.optim.Adadelta, torch.optim.Adagrad, torch.optim.Adamax, torch.optim.RMSprop)

# The hooks outlast a worker. If an optimizer is wrapped again, they serve the new one.
_owners: WeakIdKeyDictionary = WeakIdKeyDictionary()
_is_clipping = ContextVar("is_clipping", default=False)


class _Change(NamedTuple):
    """A hyperparameter that differs from the script's during an update."""

    group: dict[str, Any]
    key: str
    original: Any
    scaled: Any


class ScaledSteps:
    """Applies the factor to the optimizers of one worker, if its algorithm has one."""

    def __init__(self, local_step: LocalStep) -> None:
        self._local_step = local_step
        self._changes: list[_Change] = []
        self._largest_factor: float | None = None
        self._is_released = False

    def attach(self) -> None:
        """Register the hooks, or move them inside any that were added since. Do not call this from a step hook."""
        step_scale = self._local_step.algorithm.step_scale
        for optimizer in [] if step_scale is None else step_scale.normalizes:
            if _runs_hooks(optimizer):
                SCALED_STEPS.check()
                if optimizer not in _owners:
                    optimizer.register_step_pre_hook(_before_update)
                    handle = optimizer.register_step_post_hook(_after_update)
                    optimizer._optimizer_step_post_hooks.move_to_end(handle.id, last=False)
                _owners[optimizer] = ref(self)
                _move_hook_last(optimizer)

    def release(self) -> None:
        """Leave all further steps of the optimizers as they are."""
        self._is_released = True

    @contextmanager
    def around(self, optimizer: Optimizer, scaling: Scaling) -> Iterator[None]:
        """Enclose a wrapper's call of `step`, which may raise, and may belong to an optimizer that runs no hooks."""
        if not _runs_hooks(optimizer):
            self.scale(optimizer, scaling)
        try:
            yield
        finally:
            self.restore()

    @property
    def is_active(self) -> bool:
        """Whether the next step is a local one, and the algorithm has a factor for it."""
        step = self._local_step
        has_factor = step.algorithm.step_scale is not None and not self._is_released
        return has_factor and step.workers() > 1 and not step.averages_gradients

    @untraced
    def scale(self, optimizer: Optimizer, scaling: Scaling) -> None:
        """Sample the gradients, and scale the rates. With ZeRO, a step calls this once for each partition."""
        algorithm = self._local_step.algorithm
        if not self.is_active or self._changes:  # A subclass that calls its parent's `step` runs the hooks twice.
            return
        if algorithm.step_scale is None or optimizer not in algorithm.step_scale.normalizes:
            return
        if algorithm.transport.size > 1:  # Otherwise rank 0 of this island measures.
            gradients = ((p, p.grad) for group in optimizer.param_groups for p in group["params"])
            algorithm.step_scale.observe(gradients, scaling.grad_scale)
        factors = []  # Groups may share one tensor as their rate, so all are read before any is changed.
        for group in optimizer.param_groups:
            if not _uses_rate(group) or not algorithm.step_scale.normalizes[optimizer]:
                continue
            if all(map(is_ddp_ignored, group["params"])):  # DDP would not average their gradients either.
                continue
            factors.append((group, self._factor(algorithm.step_scale, group["lr"])))
        for group, factor in factors:
            self._largest_factor = max(self._largest_factor or 1.0, factor)
            if factor > 1:
                self._change(group, "lr", factor)
                if _has_decoupled_decay(optimizer, group):
                    self._change(group, "weight_decay", 1 / factor)

    def clipping_factor(self, parameters: list[Tensor], max_norm: float) -> float:
        """Return the factor on `max_norm` if an optimizer like SGD steps any of these parameters, and otherwise 1."""
        step_scale = self._local_step.algorithm.step_scale
        if step_scale is None or all(step_scale.normalizes.values()) or not self.is_active:
            return 1.0
        clipped = {id(p): p.numel() for p in parameters if p.requires_grad}
        update_rms = float(max_norm) / max(1, sum(clipped.values())) ** 0.5
        groups = [
            group for one, normalizes in step_scale.normalizes.items() if not normalizes for group in one.param_groups
        ]
        # Under FSDP2, the script clips DTensors, and the optimizer steps their shards.
        groups = [
            g for g in groups if _uses_rate(g) and any(id(getattr(p, "whole", p)) in clipped for p in g["params"])
        ]
        return min((self._factor(step_scale, group["lr"], update_rms) for group in groups), default=1.0)

    def _factor(self, step_scale: StepScale, rate: float | Tensor, update_rms: float = 1.0) -> float:
        return min(step_scale.measured.factor(rate, update_rms), math.sqrt(self._local_step.workers()))

    def _change(self, group: dict[str, Any], key: str, factor: float) -> None:
        value = group[key]
        if isinstance(value, Tensor):  # A compiled or captured step refers to this very tensor.
            if not any(change.scaled is value for change in self._changes):
                self._changes.append(_Change(group, key, value.clone(), value.mul_(factor)))
        else:
            group[key] = value * factor
            self._changes.append(_Change(group, key, value, group[key]))

    @untraced
    def restore(self) -> None:
        """Put the script's values back."""
        while self._changes:
            group, key, original, scaled = self._changes.pop()
            if group[key] is not scaled:  # The optimizer has a schedule of its own.
                group[key] = group[key] * (original / scaled if scaled else 1)
            elif isinstance(scaled, Tensor):
                scaled.copy_(original)
            else:
                group[key] = original

    def take_factor(self) -> float | None:
        """Return the largest factor on a rate since the last call, or None if no rate could have one."""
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


def _runs_hooks(optimizer: Any) -> bool:
    """Return whether an optimizer's `step` runs hooks. A wrapper may never have called torch's constructor."""
    return getattr(type(optimizer).step, "hooked", False) and hasattr(optimizer, "_optimizer_step_pre_hooks")


def _uses_rate(group: dict[str, Any]) -> bool:
    """Return whether the update depends on the group's rate. Adafactor with relative steps at most reports it there."""
    return group.get("lr") is not None and not group.get("relative_step")


def _has_decoupled_decay(optimizer: Optimizer, group: dict[str, Any]) -> bool:
    """Return whether weight decay bypasses the normalization. An L2 penalty needs the factor as the gradient does."""
    if isinstance(optimizer, _WITH_L2_PENALTY) or not group.get("weight_decay"):
        return False
    is_adamw = getattr(optimizer, "adam_w_mode", True)  # the name in DeepSpeed's optimizers
    return bool(group.get("decoupled_weight_decay", is_adamw))
