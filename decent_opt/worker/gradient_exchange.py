"""Average the gradients of a plain module with the quantized all-reduce, once per optimizer step.

Without DDP nothing marks the last backward pass of a step, so the gradients are averaged when they are first needed:
in `clip_grad_norm_`, or else in `step`. Each exchange has three steps:

1. All-reduce a few flags per parameter, in host memory: is it selected, and does it have a dense or a sparse gradient?
2. Fill in zeros for the gradients that only other ranks have.
3. Average the gradients.

The flags also let a rank take part that skips its step or has run out of batches.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from contextlib import nullcontext
from itertools import chain

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from decent_opt._compile import untraced
from decent_opt._patching import replaced
from decent_opt._private_api import SCALED_ALLREDUCE
from decent_opt.collectives.allreduce.quantized import QuantizedAllReduce
from decent_opt.communication import Transport
from decent_opt.errors import ConfigError
from decent_opt.monitoring.optimizer_events import scaled_step
from decent_opt.state.ddp_ignored import is_ddp_ignored
from decent_opt.worker.local_step import Scaling


class GradientExchange:
    """Averages gradients, and remembers which ones were averaged in the current step.

    Args:
        transports: together they reach all ranks: one transport, or one across hosts and one inside.

    Attributes:
        hooked: the parameters whose gradients a hook on the model averages instead.
    """

    def __init__(
        self,
        allreduce: QuantizedAllReduce,
        transports: Sequence[Transport],
        optimizer: torch.optim.Optimizer,
        model: torch.nn.Module | None,
    ) -> None:
        self._allreduce = allreduce
        self._transports = transports
        self._optimizer = optimizer
        self._model = model
        self.hooked: set[Tensor] = set()
        self._averaged: set[Tensor] = set()
        self._dropped: set[Tensor] = set()
        self._has_sent = False
        self._backward_hooks: list[RemovableHandle] = []

    def own(self, parameters: Iterable[Tensor]) -> list[Tensor]:
        """Return those of the parameters whose gradients this object averages, rather than a hook."""
        return [p for p in parameters if self._is_ours(p)]

    def _is_ours(self, parameter: Tensor) -> bool:
        if self.hooked and (parameter in self.hooked or not parameter.requires_grad):
            return False
        return not is_ddp_ignored(parameter)

    @property
    def is_needed(self) -> bool:
        """Whether the optimizer trains any parameter that no hook covers, such as one that was unfrozen later."""
        return any(self._is_ours(p) for group in self._optimizer.param_groups for p in group["params"])

    def is_dropped(self, parameters: Iterable[Tensor]) -> bool:
        """Return whether some rank has skipped this step's update of these parameters."""
        return not self._dropped.isdisjoint(parameters)

    def forget(self, parameters: Iterable[Tensor] | None = None) -> None:
        """Mark the gradients of these parameters (default: all) as local again."""
        self._averaged.difference_update(tuple(self._averaged) if parameters is None else parameters)
        self._dropped &= self._averaged
        while self._backward_hooks and not self._averaged:
            self._backward_hooks.pop().remove()

    def average_for_clipping_(self, parameters: Sequence[Tensor]) -> None:
        """Average gradients ahead of the step. Collective.

        Raises:
            ConfigError: a gradient belongs neither to the optimizer nor to the model, so other ranks cannot match it.
        """
        known = set(self._parameters())
        for p in parameters:
            if p.grad is not None and p not in known and not is_ddp_ignored(p):
                raise ConfigError(
                    "parameters must belong to the optimizer or its model, got another one of shape "
                    f"{tuple(p.shape)}. Pass the model that holds it as model=."
                )
        if self.is_dropped(parameters):
            return
        self._averaged.difference_update(parameters)  # the script may have changed them since an earlier call
        self.average_(self.own(parameters))
        # If the script now omits the step, or accumulates further, the next backward pass makes gradients local again.
        leaves = (getattr(p, "whole", p) for p in parameters if p.requires_grad)  # under FSDP2, p is a local shard
        self._backward_hooks += [leaf.register_post_accumulate_grad_hook(lambda _: self.forget()) for leaf in leaves]

    def average_scaled_(self, parameters: Sequence[Tensor], scaling: Scaling) -> None:
        """Average the pending gradients of a step, and share a GradScaler's overflow among all ranks. Collective."""
        scaling.unscale_(parameters)
        own = [] if self.is_dropped(parameters) else self.own(parameters)
        pending = [p for p in own if p not in self._averaged]
        dense = [p.grad for p in pending if p.grad is not None and not p.grad.is_sparse and p.numel()]
        if scaling.found_inf is not None and dense:
            # The script may have clamped the values that overflowed. A NaN reaches all ranks.
            dense[0].masked_fill_(scaling.found_inf.to(dense[0].device) > 0, math.nan)
        if own:
            self.average_(own)  # after clipping this sends only the flags, which tell whether any rank skips
        if scaling.found_inf is not None and not self.is_dropped(parameters):
            scaling.found_inf = _check_for_overflow_again()

    def shadow_until_all_are_done(self) -> None:
        """Contribute zeros to the other ranks' exchanges until all ranks have called this. Collective."""
        parameters = self._parameters()
        active = True
        while active:
            for p in parameters:
                p.grad = None
            active = self.average_([])
            self.end_step()

    @untraced
    @torch.no_grad()
    def average_(self, selected: Sequence[Tensor], skip: bool = False) -> bool:
        """Average the gradients of the parameters that any rank selects, and return whether there are any. Collective.

        A missing gradient counts as zero if another rank has one, and stays None otherwise. Gradients that were
        already averaged in this step are not sent again.

        Args:
            skip: drop the selected gradients on all ranks instead.
        """
        # 1. All-reduce the flags. They are in host memory, so reading them does not synchronize with an accelerator.
        parameters = self._parameters()
        own = set(selected)
        pending = (p.grad if p in own and p not in self._averaged else None for p in parameters)
        rows = [(p in own, _is_dense(g), _is_sparse(g), skip) for p, g in zip(parameters, pending, strict=True)]
        flags = torch.tensor(rows, dtype=torch.float32, device="cpu")
        for transport in self._transports:
            transport.average_([flags])

        # 2. Fill in zeros, and give the gradients the same layout on all ranks.
        gradients = {}
        for p, (is_selected, is_dense, is_sparse, anyone_skips) in zip(parameters, flags.tolist(), strict=True):
            if not is_selected:
                continue
            self._averaged.add(p)
            if anyone_skips:
                self._dropped.add(p)
            elif is_dense or is_sparse:
                p.grad = _dense_gradient(p) if is_dense else _sparse_gradient(p)
                gradients[p] = p.grad

        # 3. Average the gradients.
        if gradients:
            sparse = self._allreduce.state.sparse  # Unlike those of a hook, these gradients have been unscaled.
            with nullcontext() if sparse is None else replaced(sparse, loss_scale=lambda: 1.0):
                self._allreduce.average_(list(gradients.values()), list(gradients))
            self._has_sent = True
        return bool(flags.any())

    def end_step(self) -> None:
        """Emit one record for the gradients of all optimizers, and mark them as local again."""
        self.forget()
        if self._has_sent:
            self._has_sent = False
            self._allreduce.end_step()

    def _parameters(self) -> list[Tensor]:
        """Return every parameter that may be averaged, in the same order on all ranks."""
        optimized = (p for group in self._optimizer.param_groups for p in group["params"])
        others = () if self._model is None else self._model.parameters()
        return [p for p in dict.fromkeys(chain(optimized, others)) if not is_ddp_ignored(p)]


def _is_dense(gradient: Tensor | None) -> bool:
    return gradient is not None and not gradient.is_sparse


def _is_sparse(gradient: Tensor | None) -> bool:
    return gradient is not None and gradient.is_sparse


def _dense_gradient(parameter: Tensor) -> Tensor:
    """Return the gradient, or zeros if there is none, in the parameter's memory order."""
    gradient = parameter.grad
    if gradient is None:
        return torch.zeros_like(parameter)
    if gradient.is_sparse or gradient.stride() != parameter.stride():
        return torch.empty_like(parameter).copy_(gradient.to_dense())
    return gradient


def _sparse_gradient(parameter: Tensor) -> Tensor:
    """Return the gradient, or an empty one with sparse rows, as an embedding has them."""
    if parameter.grad is not None:
        return parameter.grad
    indices = torch.empty((1, 0), dtype=torch.int64, device=parameter.device)
    values = parameter.new_empty((0, *parameter.shape[1:]))
    return torch.sparse_coo_tensor(indices, values, parameter.shape, check_invariants=False)


@untraced
def _check_for_overflow_again() -> Tensor:
    """Make the GradScaler that is calling `step` check the averaged gradients, and return its new overflow flag.

    It has checked this rank's local gradients, and would adjust its scale by that result.

    Raises:
        ConfigError: `found_inf` was set by something other than a GradScaler.
    """
    SCALED_ALLREDUCE.check()
    if (step := scaled_step()) is not None:
        flags = list(step.scaler._check_inf_per_device(step.optimizer).values())
        return torch.stack([flag.to(flags[0].device) for flag in flags]).amax() if flags else torch.zeros(())
    raise ConfigError(
        'found_inf must be set by a torch.amp.GradScaler with algorithm="allreduce" and no DDP, got another source. '
        "Wrap the model in DistributedDataParallel."
    )
