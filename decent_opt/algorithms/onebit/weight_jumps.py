"""Detect jumps of the weights between two steps, such as `load_state_dict`, so that 1-bit sync can restart from them.

Signs would deliver a jump over many rounds, and every worker would receive their error as a correction. Instead:

    1. Each worker compares a sample of every tensor before a step with the same sample after the previous step.
    2. A worker that has found a jump cancels its pending correction, which belongs to the old weights. It sets a flag
       in the header of its messages, and the reducers pass the flag on to all workers.
    3. All workers discard the result of that round, and restart the global model from an exact average. A tensor that
       jumped on some workers only is taken from the first of them.

A change is a jump if it is more than `STEPS` times as large as the tensor's last step. Pruning masks, clamping and
normalization undo at most that step, so they remain ordinary updates. Values are compared because version counters miss
writes through `.data`, and count changes that are undone before the next step.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

import torch
from torch import Tensor

from decent_opt.buckets.bucket import flatten, not_finite
from decent_opt.buckets.collectives import broadcast_
from decent_opt.communication import Transport
from decent_opt.state.optimizer_state import REMAINDER
from decent_opt.state.replica import Replica
from decent_opt.state.sharding import Transports

logger = logging.getLogger(__name__)

STEPS = 2.0  # Rolling back a loss spike of ten steps measured 3 to 4, because the last step was still very long.
SAMPLE = 1024  # The largest number of elements that are compared per tensor.
_ROUNDING = 1e-5  # Smaller relative changes are rounding errors, as from merging adapters and unmerging them.

# A restart sends as many bytes as about 24 rounds. These limits keep it rare if weights jump after every step.
RESTARTS_IN_A_ROW = 4
ROUNDS_PER_RESTART = 100


class JumpDetector:
    """Compares samples of a replica's parameters across the time between two steps, without a host synchronization.

    Attributes:
        jumped: one boolean per tensor, for the jumps since the last `reset`; None if nothing was compared since.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._tensors: dict[str, Tensor] = {}
        self._views: list[Tensor] = []
        self._on_one_device = True
        self._layout: list[tuple[str, int, torch.device]] = []
        self._owners = torch.zeros(0)  # the index of the tensor of each sampled element
        self._rounding = _ROUNDING
        self._before_step: Tensor | None = None
        self._after_step: Tensor | None = None
        self._limits = torch.zeros(0)  # the largest squared change of each tensor that is not a jump
        self._in_step = False
        self.jumped: Tensor | None = None

    @torch.no_grad()
    def begin_step(self) -> None:
        """Look for jumps since `end_step`. Of several optimizers of a model, only the first one's call counts."""
        if self._in_step:
            return
        self._in_step = True
        self._follow_parameters()
        self._before_step = self._sample() if self._views else None
        self._note(self._before_step)

    @torch.no_grad()
    def end_step(self) -> None:
        """Record the values that the step and its round have left, and how far they have moved them."""
        self._in_step = False
        if self._before_step is None:
            return
        values = self._sample()
        limits = (STEPS * (values - self._before_step)).square() + (self._rounding * values).square()
        self._limits = self._sum_by_tensor(limits)
        self._after_step = values

    def reset(self) -> None:
        """Accept the current values, which the workers have just synchronized."""
        self.jumped = None
        if self._after_step is not None:
            self._after_step = self._sample()

    def has_jump_now(self) -> bool:
        """Return whether the current values have jumped since `end_step`. On an accelerator, this synchronizes."""
        return self._after_step is not None and bool(self._compare(self._sample()).any())

    def names(self) -> list[str]:
        """Return the names of the tensors that have jumped since the last `reset`. Synchronizes with the host."""
        if not self._in_step:
            self._follow_parameters()
            self._note(self._sample() if self._views else None)
        flags = [] if self.jumped is None else self.jumped.tolist()
        return [name for (name, _, _), flag in zip(self._layout, flags, strict=False) if flag]

    def _note(self, values: Tensor | None) -> None:
        if values is not None and self._after_step is not None:
            jumped = self._compare(values)
            self.jumped = jumped if self.jumped is None else jumped | self.jumped

    def _compare(self, values: Tensor) -> Tensor:
        assert self._after_step is not None
        change = self._sum_by_tensor((values - self._after_step).square())
        return (change > self._limits) & change.isfinite()  # `state/nonfinite.py` handles the rest

    def _sum_by_tensor(self, values: Tensor) -> Tensor:
        return values.new_zeros(len(self._views)).index_add_(0, self._owners, values)

    def _sample(self) -> Tensor:
        views = self._views if self._on_one_device else [view.to(self._owners.device) for view in self._views]
        return torch.cat(views).float()

    def _follow_parameters(self) -> None:
        """Update the views if parameters have changed. After `p.data = new`, the recorded samples still apply."""
        tensors = self._replica.trainable()
        if tensors is self._tensors:
            return
        self._tensors = tensors
        # The step of another optimizer would look like a jump.
        views = {name: _view_of(p) for name, p in tensors.items() if p.numel() and not self._replica.shares(p)}
        self._views = list(views.values())
        self._on_one_device = all(view.device == self._replica.device for view in self._views)
        self._rounding = max([_ROUNDING, *(torch.finfo(view.dtype).eps for view in self._views)])
        layout = [(name, len(view), view.device) for name, view in views.items()]
        if layout == self._layout:
            return
        self._layout = layout
        self._before_step = None
        self._after_step = None
        self.jumped = None
        if layout:
            device = self._replica.device
            owners = [torch.full((length,), index, device=device) for index, (_, length, _) in enumerate(layout)]
            self._owners = torch.cat(owners)


class RestartBudget:
    """Limits how often jumps restart the global model. All workers ask in the same rounds, so they decide alike."""

    def __init__(self) -> None:
        self._paid_until = 0  # the round from which the budget is full again
        self._warned = False

    def allows(self, round: int) -> bool:
        """Return whether a restart is allowed in this round."""
        return self._paid_until <= round + (RESTARTS_IN_A_ROW - 1) * ROUNDS_PER_RESTART

    def take(self, round: int, warn: bool) -> bool:
        """Return whether a restart is allowed in this round, and count it if so."""
        if self.allows(round):
            self._paid_until = max(self._paid_until, round) + ROUNDS_PER_RESTART
            return True
        if warn and not self._warned:
            self._warned = True
            logger.warning(
                "round %d: weights are often changed outside optimizer.step() by much more than a step. The 1-bit sync "
                "now restarts from them at most every %d rounds and compresses the other changes, which may raise the "
                'loss. Call optimizer.consensus_() after each change, or use algorithm="allreduce".',
                round,
                ROUNDS_PER_RESTART,
            )
        return False


def spread_jumps_(replica: Replica, transports: Transports, jumped: Sequence[str], bucket_bytes: int) -> None:
    """Copy each tensor that has jumped on some workers only from the first of them to the others. Collective.

    An average would shrink the jump by the number of workers. The ranks of a host that hold copies of one replica agree
    first, since they must stay identical.
    """
    tensors = replica.trainable()
    jumped = [name for name in jumped if name in tensors and not not_finite([tensors[name]])]
    if transports.intra_node is not None and transports.each_holds_all:
        jumped = _copy_from_first_(replica, transports.intra_node, jumped, bucket_bytes, skip_common=False)
    _copy_from_first_(replica, transports.inter_node, jumped, bucket_bytes, skip_common=True)


def _copy_from_first_(
    replica: Replica, transport: Transport, jumped: list[str], bucket_bytes: int, skip_common: bool
) -> list[str]:
    """Broadcast tensors from the first rank on which they have jumped, and return their names.

    Args:
        skip_common: whether to leave out the tensors that have jumped on all ranks.
    """
    reports = [set(names) for names in transport.gather(jumped)]
    remaining = dict(replica.trainable())
    if skip_common:
        remaining = {name: p for name, p in remaining.items() if not all(name in report for report in reports)}
    copied = []
    for source, report in enumerate(reports):
        names = [name for name in remaining if name in report]
        parameters = [remaining.pop(name) for name in names]
        remainders = [replica.optimizer.state.get(p, {}).get(REMAINDER) for p in parameters]
        broadcast_(
            transport,
            [*parameters, *(r for r in remainders if r is not None)],
            bucket_bytes,
            source,
            shows_progress=True,
        )
        copied += names
    return copied


def _view_of(parameter: Tensor) -> Tensor:
    """Return a view of at most `SAMPLE` evenly spaced elements; of the first row if the tensor is not dense."""
    flat, is_copy = flatten(parameter)
    if is_copy:
        row = parameter.detach()[(0,) * (parameter.dim() - 1)]
        flat = row.real if row.is_complex() else row
    return flat[:: -(-len(flat) // SAMPLE) | 1]  # an even stride would hit only a few columns
