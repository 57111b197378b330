"""Notice, on one rank, the edits of gradients and weights after which what is delayed no longer fits.

A delayed gradient undergoes the edits of the step in which it arrives, not those of its own. Training tolerates that if
an edit only scales, as all kinds of clipping do, or if it zeroes the same elements in every step. It does not if a
script masks or negates `.grad` by task. So each element must be kept, zeroed or negated as in the previous step.

A script that resets weights in place, as in meta-learning or ReLoRA, begins another task. Unlike a clamp, a projection
or gradual pruning, that moves most of a tensor's elements farther than the optimizer has just done.

Both tests run on the host, on a sample of each tensor, and one step late, so that they never wait for a GPU.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from functools import cache
from typing import NamedTuple

import torch
from torch import Tensor, nn

from decent_opt._debug import debug
from decent_opt.collectives.buckets import in_memory_order
from decent_opt.communication.host_copy import HostCopy
from decent_opt.replica.backward_hooks import after_backward

_SAMPLE = 256  # elements of each tensor
_MIN_ELEMENTS = 1024  # Smaller tensors are hardly ever sliced.
_MAX_CHANGED = 0.05  # of a gradient's elements


class Findings(NamedTuple):
    """What the script has done in a step."""

    has_new_edit: bool = False
    has_reset: bool = False


class Edits:
    """The samples of one model. Each step calls `end_exchange`, `before_update` and `after_update`, or `clear`."""

    def __init__(self) -> None:
        self._parameters: list[Tensor] = []
        self._delivered: HostCopy | None = None  # the current step's gradients
        # The latest step's gradients as delivered and as applied, and its weights before and after the update.
        self._unread: list[HostCopy] = []
        self._earlier: list[Tensor] = []  # the same of the step before it

    def end_exchange(self, tensors: Iterable[Tensor]) -> None:
        """Sample the gradients once they are complete. An engine's master weights have none for the script to edit."""
        parameters: list[Tensor] = [
            one for one in tensors if isinstance(one, nn.Parameter) and _local(one).numel() >= _MIN_ELEMENTS
        ]
        parameters = [one for one in parameters if one.device == parameters[0].device]
        if list(map(id, parameters)) != list(map(id, self._parameters)):
            self.clear()
            self._parameters = parameters
        if not parameters:
            return
        if torch._C._current_graph_task_id() < 0:
            self._sample_delivered()
        else:
            after_backward(self._sample_delivered)

    def before_update(self) -> Findings:
        """Sample what the first of a step's optimizers sees, and return what the previous step has shown."""
        if self._delivered is not None and self._parameters[0].is_cuda and torch.cuda.is_current_stream_capturing():
            self.clear()
        if self._delivered is None:
            return Findings()
        latest = [copy.read().float() for copy in self._unread] if len(self._unread) == 4 else []
        found = _compare(latest, self._earlier) if latest and self._earlier else Findings()
        self._earlier = latest
        self._unread = [self._delivered, self._sample_gradients(), self._sample(self._parameters)]
        self._delivered = None
        return found

    def after_update(self) -> None:
        """Sample the weights. The last of a step's optimizers counts."""
        if self._unread:
            self._unread[3:] = [self._sample(self._parameters)]

    def clear(self) -> None:
        """Forget all samples, because the following steps are not sampled."""
        self._parameters = []
        self._delivered = None
        self._unread = []
        self._earlier = []

    def _sample_delivered(self) -> None:
        if self._parameters:
            self._delivered = self._sample_gradients()

    def _sample_gradients(self) -> HostCopy:
        return self._sample([parameter.grad for parameter in self._parameters])

    @torch.no_grad()
    def _sample(self, tensors: Sequence[Tensor | None]) -> HostCopy:
        device = self._parameters[0].device
        zeros = cache(lambda: torch.zeros(_SAMPLE, device=device))  # one launch, and only if a gradient is missing
        rows = [zeros() if row is None else row for row in map(_sample_of, tensors)]
        return HostCopy(torch.stack(rows), in_order=True)


def _compare(latest: list[Tensor], earlier: list[Tensor]) -> Findings:
    """Compare the samples (tensors, elements) of two steps. Values that are not finite show no edit."""
    delivered, applied, weights, _ = latest
    earlier_delivered, earlier_applied, before_update, after_update = earlier
    is_known = (delivered != 0) & (earlier_delivered != 0) & (delivered + earlier_delivered).isfinite()
    has_changed = applied.sign() * delivered.sign() != earlier_applied.sign() * earlier_delivered.sign()
    edited = int(((has_changed & is_known).sum(1) > _MAX_CHANGED * is_known.sum(1)).sum())

    update = (after_update - before_update).square().mean(1).sqrt()
    reset = int(((weights - after_update).abs().median(1).values > update).sum())
    if edited or reset:
        debug("the script has edited %d gradients in a new way, and reset %d weights", edited, reset)
    return Findings(edited > 0, reset > 0)


def _local(tensor: Tensor) -> Tensor:
    return getattr(tensor, "_local_tensor", tensor)


def _sample_of(tensor: Tensor | None) -> Tensor | None:
    """Return a view of evenly spaced elements, or None for a tensor without plain values."""
    if tensor is None or type(tensor := _local(tensor)) not in (Tensor, nn.Parameter):
        return None
    if tensor.layout != torch.strided or tensor.numel() < _MIN_ELEMENTS:
        return None
    if tensor.is_complex() or not tensor.is_contiguous():
        tensor = in_memory_order(tensor).contiguous()
    return tensor.as_strided((_SAMPLE,), (_stride(tensor.numel(), tensor.shape[-1]),))


@cache
def _stride(numel: int, columns: int) -> int:
    """Return a stride that spans the tensor, and does not stay in a few columns."""
    return next(stride for stride in range(numel // _SAMPLE, 0, -1) if math.gcd(stride, columns) == 1)
