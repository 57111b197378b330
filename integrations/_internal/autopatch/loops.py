"""Patch a plain DistributedDataParallel loop by adding hooks to the script's own model and optimizer.

The pair is detected at the optimizer's first step, when the model, the optimizer and the other workers are certain to
exist. DDP has already averaged the gradients of that step, so decentralized training begins with the second step.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch import Tensor
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from decent_opt.config import resolve
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.autopatch.advice import engines, lines_to_add
from decent_opt.integrations._internal.autopatch.averaging import will_meet
from decent_opt.integrations._internal.autopatch.messages import print_rank0, replaced, tell_replaced, workers
from decent_opt.integrations._internal.ddp.hosts import DriftGuard, average_inside, choose_hosts, suggest_hosts
from decent_opt.integrations.ddp import GossipState, gossip_hook, silence
from decent_opt.islands import refuse_to_meet
from decent_opt.optim import Decentralized
from decent_opt.state.sharding import needs_closure
from decent_opt.worker import clip_grad

_models: WeakSet[DistributedDataParallel] = WeakSet()
_known: WeakSet[Optimizer] = WeakSet()  # Optimizers that have already been inspected.
_in_first_step: WeakKeyDictionary[Optimizer, DistributedDataParallel] = WeakKeyDictionary()


def watch_loops() -> None:
    """Patch torch so that each optimizer of a DDP model uses decentralized training from its second step."""
    original_init = DistributedDataParallel.__init__

    @functools.wraps(original_init)
    def __init__(self: Any, *args: Any, **kwargs: Any) -> None:
        original_init(self, *args, **kwargs)
        _models.add(self)

    DistributedDataParallel.__init__ = __init__  # type: ignore[method-assign]
    clip = _clip_for_mean(torch.nn.utils.clip_grad_norm_)
    torch.nn.utils.clip_grad_norm_ = clip
    torch.nn.utils.clip_grad.clip_grad_norm_ = clip
    register_optimizer_step_pre_hook(_before_step)
    register_optimizer_step_post_hook(_after_step)


class InPlace(GossipState):
    """A `GossipState` that works with any DDP model.

    After the warm-up, DDP's synchronization is disabled, so it no longer all-reduces the map of used parameters. With
    `host_size`, DDP continues to average gradients within each host.
    """

    def __init__(self, optimizer: Optimizer, model: DistributedDataParallel) -> None:
        self.model = model
        self._hosts, options = choose_hosts(model, optimizer, getattr(resolve(None, {}), "host_size", None))
        # GossipState rejects find_unused_parameters=True, which this class supports, so hide it temporarily.
        find_unused = model.find_unused_parameters
        model.find_unused_parameters = False
        try:
            super().__init__(optimizer, ddp=model, **options)
        finally:
            model.find_unused_parameters = find_unused
        model.register_comm_hook(self, gossip_hook)
        self._guard = None if self._hosts is None else DriftGuard(model, self.rounds)
        suggest_hosts(model, self.rounds)

    def _before_step(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if self._guard is not None:
            self._guard.before_step()
        super()._before_step(optimizer, args, kwargs)

    def _after_step(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        super()._after_step(optimizer, args, kwargs)
        if self.rounds.averages_gradients:
            return
        if self._hosts is not None:
            average_inside(self.model, self._hosts.intra_node)
        elif self.model.require_backward_grad_sync:
            # Keep DDP's reducer even though it costs memory: a loop that accumulates gradients may re-enable it.
            # `silence` would free it if gradient_as_bucket_view were set.
            as_bucket_view = self.model.gradient_as_bucket_view
            self.model.gradient_as_bucket_view = False
            silence(self.model)
            self.model.gradient_as_bucket_view = as_bucket_view

    def consensus_(self) -> None:
        """Replace all replicas with their average. This is a collective call."""
        self.rounds.consensus_()


def _clip_for_mean(clip: Callable[..., Tensor]) -> Callable[..., Tensor]:
    """Wrap `clip_grad_norm_` so that `max_norm` applies to the mean gradient of all workers, as under DDP."""

    @functools.wraps(clip)
    def clip_grad_norm_(parameters: Any, max_norm: float, *args: Any, **kwargs: Any) -> Tensor:
        parameters = clip_grad.listed(parameters)
        for state in (state for model in _models for _, state in model._comm_hooks):
            if isinstance(state, InPlace) and clip_grad.estimates_mean(state.rounds, parameters):
                return clip_grad.clip_grad_norm_(state.rounds, parameters, max_norm, *args, **kwargs)
        return clip(parameters, max_norm, *args, **kwargs)

    return clip_grad_norm_


def _before_step(optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    if optimizer in _known:
        return
    _known.add(optimizer)
    if isinstance(optimizer, Decentralized):
        _known.add(optimizer.base)  # The base optimizer steps next.
        return
    if not any(isinstance(known, Decentralized) for known in _known):
        refuse_to_meet("a loop that stays as it is")
    if workers() == 1:
        return
    stepped = {id(p) for group in optimizer.param_groups for p in group["params"]}
    model = next((m for m in _models if stepped & {id(p) for p in m.parameters()}), None)
    if model is not None and any(h is gossip_hook and not isinstance(s, InPlace) for h, s in model._comm_hooks):
        return  # The script has registered the hook itself.
    if model is not None:
        _check(model, optimizer)
        _in_first_step[optimizer] = model
    elif not replaced:
        raise ConfigError(
            "model: allowed without a change of the script is one that transformers' Trainer, Accelerate or "
            f"DistributedDataParallel trains, got {type(optimizer).__name__} on another; "
            f"add to the script:{lines_to_add(optimizer)}"
        )
    elif not any(hasattr(engine, "decent") for engine in engines()):
        print_rank0(f"left alone: {type(optimizer).__name__}, whose parameters are of no model that the workers share")


def _after_step(optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    if (model := _in_first_step.pop(optimizer, None)) is not None:
        will_meet(InPlace(optimizer, model))
        names = f"{type(model.module).__name__} with {type(optimizer).__name__}"
        tell_replaced(names, workers(), [])


def _check(model: DistributedDataParallel, optimizer: Optimizer) -> None:
    """Validate that a model and optimizer can be decentralized with hooks alone.

    Raises:
        ConfigError: If they cannot. The message says what to write instead.
    """
    if isinstance(optimizer, ZeroRedundancyOptimizer):
        raise ConfigError(
            "optimizer: allowed is one that steps by itself, got ZeroRedundancyOptimizer, which needs the same "
            "gradients on all ranks; use the optimizer that it was made of"
        )
    if needs_closure(optimizer):
        raise ConfigError(
            f"optimizer: allowed without a change of the script is one that computes the loss once a step, got "
            f"{type(optimizer).__name__}; add to the script:{lines_to_add(optimizer)}"
        )
    if any(isinstance(state, InPlace) for _, state in model._comm_hooks):
        raise ConfigError(
            "optimizer: allowed without a change of the script is one for a model, got another one; add to the script:"
            "\n    from decent_opt.integrations.ddp import decentralize"
            "\n    first, second = decentralize(model, [first, second])"
        )
    if model._comm_hooks:
        hook = getattr(model._comm_hooks[0][0], "__name__", "one")
        raise ConfigError(
            f"register_comm_hook: allowed is no hook, since gradients are not sent, got {hook}; remove it"
        )
