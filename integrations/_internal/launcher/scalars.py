"""Make the scalars on which an unmodified script bases its decisions equal on all ranks, as they are under DDP.

These are the norms that `clip_grad_norm_` and `get_total_norm` return, the loss scale of a GradScaler, and the metric
of `ReduceLROnPlateau`. Each costs an all-reduce of one number (`rendezvous.py`).
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from typing import Any

import torch
from torch import Tensor
from torch.amp import GradScaler
from torch.optim.lr_scheduler import ReduceLROnPlateau

from decent_opt._compile import untraced
from decent_opt._patching import patch, patch_everywhere
from decent_opt._private_api import LAUNCHER_LOCAL_STEPS
from decent_opt.integrations._internal.launcher.averaging import registered
from decent_opt.integrations._internal.launcher.rendezvous import COLLECTIVES, NORMS, Point, Rendezvous
from decent_opt.integrations._internal.launcher.skips import reach
from decent_opt.integrations._internal.launcher_state import script
from decent_opt.state.initial_sync import parameters_of

QUERY_NORM = 1e6  # A call with at least this `max_norm` only measures the norm, which one rank may do alone.

_is_clipping = ContextVar("is_clipping", default=False)


def patch_scalars() -> None:
    """Patch `get_total_norm`, GradScaler and `ReduceLROnPlateau` to make the same decision on all ranks."""
    LAUNCHER_LOCAL_STEPS.check(GradScaler("cpu"))
    update = GradScaler.update
    step = ReduceLROnPlateau.step
    total_norm = torch.nn.utils.get_total_norm
    clip = torch.nn.utils.clip_grads_with_norm_

    @functools.wraps(total_norm)
    def get_total_norm(tensors: Tensor | Iterable[Tensor], *args: Any, **kwargs: Any) -> Tensor:
        if torch.compiler.is_compiling():  # Leaving the graph is an error with `fullgraph=True`.
            return total_norm(tensors, *args, **kwargs)
        tensors = [tensors] if isinstance(tensors, Tensor) else list(tensors)
        return _share_until_step(total_norm(tensors, *args, **kwargs), tensors)

    @functools.wraps(clip)
    def clip_grads_with_norm_(parameters: Any, max_norm: float, total_norm: Tensor, *args: Any, **kwargs: Any) -> None:
        if isinstance(total_norm, _DeferredTensor) and total_norm.own is not None:  # Clipping must not wait.
            total_norm = total_norm.own
        clip(parameters, max_norm, total_norm, *args, **kwargs)

    @functools.wraps(update)
    def update_together(self: GradScaler, new_scale: Any = None, *args: Any, **kwargs: Any) -> None:
        if self.is_enabled() and new_scale is None:
            _share_overflow(self)
        update(self, new_scale, *args, **kwargs)

    @functools.wraps(step)
    def step_together(self: ReduceLROnPlateau, metrics: Any, *args: Any, **kwargs: Any) -> None:
        rendezvous = _rendezvous_for([p for group in self.optimizer.param_groups for p in group["params"]])
        if rendezvous is not None and rendezvous.all_arrive(Point.METRIC):
            total = rendezvous.start_sum_(torch.tensor([float(metrics)], dtype=torch.float64))()
            metrics = float(total) / rendezvous.size
        step(self, metrics, *args, **kwargs)

    patch_everywhere("torch.nn.utils", "get_total_norm", get_total_norm)
    patch_everywhere("torch.nn.utils", "clip_grads_with_norm_", clip_grads_with_norm_)
    patch("torch.amp.GradScaler", update=update_together)
    patch("torch.optim.lr_scheduler.ReduceLROnPlateau", step=step_together)


def with_shared_norm(clip: Callable[..., Tensor]) -> Callable[..., Tensor]:
    """Wrap a `clip_grad_norm_` so that it returns the root mean square of the ranks' results.

    Clipping itself uses the rank's own result, so nothing waits for the all-reduce until the script reads the norm.
    """

    @functools.wraps(clip)
    def clip_grad_norm_(parameters: Any, max_norm: float, *args: Any, **kwargs: Any) -> Tensor:
        parameters = [parameters] if isinstance(parameters, Tensor) else list(parameters)
        return _clip_and_share(clip, parameters, max_norm, *args, **kwargs)

    return clip_grad_norm_


@untraced
def _clip_and_share(
    clip: Callable[..., Tensor], parameters: list[Tensor], max_norm: float, *args: Any, **kwargs: Any
) -> Tensor:
    rendezvous = None if _is_clipping.get() else _rendezvous_for(parameters)
    token = _is_clipping.set(True)  # Accelerate's function may call torch's.
    try:
        norm = clip(parameters, max_norm, *args, **kwargs)
    finally:
        _is_clipping.reset(token)
    if rendezvous is None:
        return norm
    own = norm.full_tensor() if hasattr(norm, "full_tensor") else norm
    own = own.to(parameters[0].device)  # Without gradients, the norm is on the CPU.
    if max_norm < QUERY_NORM:
        rendezvous.count(NORMS)
        return _DeferredTensor(own, _start_root_mean_square(rendezvous, own))
    return _DeferredTensor(own, functools.partial(_norm_of_all_or_own, rendezvous, own))


@untraced
def _share_until_step(norm: Tensor, tensors: list[Tensor]) -> Tensor:
    """Return a norm of gradients that the ranks share if all of them read it before the step, which it may decide."""
    rendezvous = script.rendezvous
    gradients = {id(getattr(p, "whole", p).grad) for rounds in registered() for p in parameters_of(rounds.optimizer)}
    if rendezvous is None or _is_clipping.get() or gradients.isdisjoint(map(id, tensors)):
        return norm
    own = norm.full_tensor() if hasattr(norm, "full_tensor") else norm
    steps = rendezvous.steps

    def compute() -> Tensor:
        is_before_step = script.rendezvous is rendezvous and rendezvous.steps == steps
        return _norm_of_all_or_own(rendezvous, own) if is_before_step else own

    deferred = _DeferredTensor(own, compute)
    deferred.own = own
    return deferred


class _DeferredTensor(Tensor):
    """A tensor whose value is computed when it is first used. Until then, clipping may use `own` instead."""

    __module__ = "torch.decent_opt"  # wandb recognizes tensors by a type name of the form "torch.*Tensor*".
    own: Tensor | None = None
    compute: Callable[[], Tensor]

    def __new__(cls, like: Tensor, compute: Callable[[], Tensor]) -> Any:
        deferred: Any = Tensor._make_wrapper_subclass(cls, like.shape, dtype=like.dtype, device=like.device)
        deferred.compute = functools.cache(compute)
        return deferred

    def full_tensor(self) -> Tensor:
        """Return the norm. Under FSDP2, scripts expect a DTensor."""
        return self

    to_local = full_tensor

    def _read(self) -> Tensor:
        self.own = None  # The script may change the value in place.
        return self.compute()

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        given = (args, kwargs or {})
        args, kwargs = torch.utils._pytree.tree_map_only(cls, cls._read, given)
        return func(*args, **kwargs)

    # Collectives and constructors such as `torch.tensor` bypass `__torch_function__`.
    __torch_dispatch__: Any = __torch_function__


def _rendezvous_for(parameters: list[Tensor]) -> Rendezvous | None:
    """Return the rendezvous if the script trains any of these parameters with local steps."""
    wanted = set(map(id, parameters))
    groups = (group for rounds in registered() for group in rounds.optimizer.param_groups)
    # Under FSDP2 the optimizer holds shards of the model's parameters.
    stepped = (tensor for group in groups for p in group["params"] for tensor in (p, getattr(p, "whole", p)))
    return script.rendezvous if any(id(tensor) in wanted for tensor in stepped) else None


def _start_root_mean_square(rendezvous: Rendezvous, own: Tensor) -> Callable[[], Tensor]:
    total = rendezvous.start_sum_(own.double().square().reshape(1))
    return lambda: (total()[0] / rendezvous.size).sqrt().to(own.dtype)


def _norm_of_all_or_own(rendezvous: Rendezvous, own: Tensor) -> Tensor:
    return _start_root_mean_square(rendezvous, own)() if rendezvous.all_arrive(Point.NORM) else own


def _share_overflow(scaler: GradScaler) -> None:
    """Make the scaler see an overflow of any rank. Only the ranks that overflowed have skipped their update."""
    if script.rendezvous is None:
        return
    # The scaler knows the registered optimizer under Accelerate, and the script's own ones in a plain loop.
    known = {*map(id, script.registered), *(id(rounds.optimizer) for rounds in registered())}
    others = (one for one in script.optimizers if id(one) in scaler._per_optimizer_states.keys() - known)
    known |= {id(one) for one in others if _rendezvous_for(parameters_of(one)) is not None}
    for key, state in scaler._per_optimizer_states.items():
        if key in known and (found := state["found_inf_per_device"]):
            reach(COLLECTIVES)  # After an overflow, the scaler does not call a container's `step`.
            device = next(iter(found))
            own = torch.stack([flag.to(device).sum() for flag in found.values()]).sum().double().reshape(1)
            state["found_inf_per_device"] = {device: script.rendezvous.start_sum_(own)()[0].float()}
