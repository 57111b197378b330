"""Average the gradients that no framework averages, such as those of a plain module.

As with DDP, that happens at the end of each backward pass outside `no_sync`. The optimizer's step averages what
remains, such as gradients that the script has assigned. Each exchange has three steps:

1. All-reduce a few flags in host memory: where is each rank, and which gradients does it have?
2. Fill in zeros for the gradients that only other ranks have.
3. Average the gradients.

The flags let a rank take part that has run fewer backward passes, skips its step, or has run out of batches.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Container, Iterable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle
from torch.utils.weak import TensorWeakRef

from decent_opt._compile import untraced
from decent_opt._private_api import END_OF_BACKWARD
from decent_opt.communication import Transport
from decent_opt.errors import ConfigError
from decent_opt.exchange.attachment import Attachment
from decent_opt.monitoring.optimizer_events import scaled_step
from decent_opt.replica.backward_hooks import add_hook, after_backward, hook_of, remove_hooks, weak_hook
from decent_opt.replica.ddp_ignored import is_ddp_ignored

logger = logging.getLogger(__name__)


class _Status(NamedTuple):
    """What a rank is doing, or after an exchange, what any rank is doing. A rank without batches sets nothing.

    Attributes:
        is_early: It has not reached the optimizer's step.
        is_in_step: It has, and waits there for the others.
        skips: It skips this step.
        is_unscaled: A GradScaler has unscaled and checked its local gradients.
    """

    is_early: bool = False
    is_in_step: bool = False
    skips: bool = False
    is_unscaled: bool = False


class GradientExchange:
    """Averages gradients with an attachment's all-reduce, and ends with that attachment.

    Args:
        transports: together they reach all ranks: one transport, or one across hosts and one inside.
        reduced: the parameters whose gradients DDP averages, or none for a plain module.
        is_ddp_holding: returns whether the script is inside DDP's `no_sync`.

    Attributes:
        is_holding: whether backward passes leave the gradients local.
    """

    def __init__(
        self,
        attachment: Attachment,
        transports: Sequence[Transport],
        reduced: Container[Tensor] = (),
        is_ddp_holding: Callable[[], bool] = lambda: False,
    ) -> None:
        self.is_holding = False
        self.is_plain_module = not reduced
        self._attachment = attachment
        self._transports = transports
        self._reduced = reduced
        self._is_ddp_holding = is_ddp_holding
        self._hooks: dict[Tensor, RemovableHandle | None] = {}  # in the same order on all ranks
        self._local: set[Tensor] = set()  # those that a backward pass has changed since their exchange
        self._averaged: dict[Tensor, TensorWeakRef] = {}  # the gradients that this step has averaged
        self._backward_id = -1
        self._has_warned = False
        attachment.step_hooks.on_undo(lambda: remove_hooks(list(filter(self._owns, self._hooks))))

    def watch(self, parameters: Iterable[Tensor]) -> None:
        """Average the gradients of these parameters too, unless another optimizer's exchange does."""
        for p in parameters:
            if not (p in self._reduced or is_ddp_ignored(p) or hook_of(p)):
                if not self._hooks:
                    END_OF_BACKWARD.check()
                self._hooks[p] = add_hook(p, weak_hook(self))

    @property
    def is_needed(self) -> bool:
        """Whether the model has no DDP, or any trained parameter that DDP does not cover."""
        return self.is_plain_module or any(
            p.requires_grad and hook_of(p) in (None, own) for p, own in self._hooks.items()
        )

    @untraced
    def note_gradient(self, parameter: Tensor) -> None:
        """Have a parameter's new gradient averaged at the end of this backward pass."""
        self._local.add(parameter)
        self._averaged.pop(parameter, None)
        if (backward_id := torch._C._current_graph_task_id()) != self._backward_id:
            self._backward_id = backward_id
            after_backward(self._end_backward)

    def average_for_clipping_(self) -> None:
        """Average the gradients, unless the backward pass has done so. Collective."""
        pending = self._local | self._replaced()
        if self.is_needed and (pending or not self._averaged):
            self._exchange(pending or set(self._hooks), _Status(is_early=True))

    def complete_(self, parameters: Sequence[Tensor], skips: bool = False) -> bool:
        """Average what remains of the gradients that a step is about to use. Collective.

        Returns:
            Whether the step takes place, which it does not if any rank skips it.

        Raises:
            ConfigError: on all ranks, if a GradScaler has decided by local gradients.
        """
        is_unscaled = scaled_step() is not None and not self._local.isdisjoint(parameters)
        own = _Status(is_in_step=True, skips=skips, is_unscaled=is_unscaled)
        pending = set(parameters) - (self._averaged.keys() - self._replaced())
        has_waited = False
        while (status := self._exchange(pending, own)).is_early:
            has_waited = True
        self._local.difference_update(parameters)
        for p in parameters:
            self._averaged.pop(p, None)
        if status.skips:
            return False
        if status.is_unscaled:
            raise ConfigError(
                "Gradients must be averaged before a GradScaler checks them, got local ones. Run the last backward "
                "pass of a step outside no_sync(), and on all ranks."
            )
        if has_waited and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "Other ranks have run more backward passes than this one, so their gradients stayed local until the "
                "optimizer's step, also while they were clipped. Run all passes but the last inside "
                "`with optimizer.no_sync():`."
            )
        return True

    def shadow_until_all_are_done(self) -> None:
        """Contribute zeros to the other ranks' exchanges until all ranks have called this. Collective."""
        status = _Status(is_early=True)
        while any(status):
            for p in self._hooks:
                p.grad = None
            status = self._exchange(set(), _Status())
            if status.is_in_step:
                self._attachment.steps.end_step()
        self._local.clear()
        self._averaged.clear()

    def _replaced(self) -> set[Tensor]:
        """Return the parameters to which the script has assigned another gradient since their exchange."""
        return {p for p, averaged in self._averaged.items() if p.grad is not None and p.grad is not averaged()}

    def _owns(self, parameter: Tensor) -> bool:
        return hook_of(parameter) is self._hooks[parameter]

    def _end_backward(self) -> None:
        """Reentrant checkpointing queues this several times, of which the first counts."""
        has_ended = self._backward_id == -1
        self._backward_id = -1
        if not (has_ended or self.is_holding or self._is_ddp_holding()):
            self._exchange(self._local, _Status(is_early=True))

    @untraced
    @torch.no_grad()
    def _exchange(self, selected: Container[Tensor], own: _Status) -> _Status:
        """Average the gradients that any rank has selected, if all ranks are at the same point and none skips.

        A missing gradient counts as zero if another rank has one, and stays None otherwise.
        """
        # 1. All-reduce the flags. They are in host memory, so reading them does not synchronize with an accelerator.
        parameters = list(filter(self._owns, self._hooks))
        offered = (p.grad if p in selected else None for p in parameters)
        kinds = [flag for gradient in offered for flag in (_is_dense(gradient), _is_sparse(gradient))]
        running_sums = self._attachment.allreduce.running_sums
        flags = torch.tensor([*own, *kinds, not running_sums.has_any(parameters)], dtype=torch.float32, device="cpu")
        for transport in self._transports:
            transport.average_([flags])
        status = _Status(*flags[: len(own)].bool().tolist())
        if status.skips or (status.is_early and status.is_in_step):
            return status

        # 2. Fill in zeros, and give the gradients the same layout on all ranks.
        gradients = {}
        for p, (is_dense, is_sparse) in zip(parameters, flags[len(own) : -1].view(-1, 2).tolist(), strict=True):
            if is_dense or is_sparse:
                p.grad = _dense_gradient(p) if is_dense else _sparse_gradient(p)
                gradients[p] = p.grad
        if status.is_early:
            self._local.clear()
        self._averaged.update({p: TensorWeakRef(gradient) for p, gradient in gradients.items()})

        # 3. Average the gradients. With DDP, they are part of the exchange that its hook has counted.
        if gradients:
            if self.is_plain_module:
                self._attachment.begin_exchange()
            running_sums.are_on_all_ranks = not flags[-1]
            self._attachment.allreduce.average_(list(gradients.values()), list(gradients))
            self._attachment.end_step()
            self._attachment.end_exchange()
        return status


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
