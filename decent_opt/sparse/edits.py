"""Notice, on one rank, the edits of gradients and weights after which what is delayed no longer fits.

A delayed gradient undergoes the edits of the step in which it arrives, not those of its own. That is harmless if all
steps have the same edit up to a positive factor, as with clipping, a loss scale or a fixed mask. It is not if a script
masks or negates `.grad` by task. With d as a gradient was delivered, a as it was applied, and d' and a' of the previous
step, the edit is the same if a / d is proportional to a' / d', that is, if a d' and a' d point the same way.

A script that resets weights in place, as in meta-learning or ReLoRA, begins another task. Unlike a clamp or a
projection, that moves them much farther than the optimizer has just done.

Both tests run on the host, on a sample of each tensor, and one step late, so that they never wait for a GPU.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from functools import cache

import torch
from torch import Tensor, nn

from decent_opt._debug import debug
from decent_opt.collectives.buckets import in_memory_order
from decent_opt.communication.host_copy import HostCopy
from decent_opt.replica.backward_hooks import after_backward

_SAMPLE = 256  # elements of each tensor
_MIN_ELEMENTS = 1024  # Smaller tensors are hardly ever sliced.
_MIN_COSINE = 0.9
_MAX_MOVE = 2.0  # relative to the latest update


class Edits:
    """The samples of one model. Call the three methods in their order, in each step that may be sliced."""

    def __init__(self) -> None:
        self._parameters: list[Tensor] = []
        self._delivered: HostCopy | None = None  # d of the current step
        self._unread: list[HostCopy] = []  # d, a, and the weights before and after the update, of the latest step
        self._earlier: list[Tensor] = []  # the same of the step before it

    def end_exchange(self, tensors: Iterable[Tensor]) -> None:
        """Sample the gradients once they are complete. An engine's master weights have none for the script to edit."""
        parameters = [one for one in tensors if isinstance(one, nn.Parameter) and _local(one).numel() >= _MIN_ELEMENTS]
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

    def before_update(self) -> bool:
        """Sample what the first of a step's optimizers sees, and return whether the previous step had such an edit."""
        if self._delivered is not None and self._parameters[0].is_cuda and torch.cuda.is_current_stream_capturing():
            self.clear()
        if self._delivered is None:
            return False
        latest = [copy.read().double() for copy in self._unread] if len(self._unread) == 4 else []
        is_edited = bool(latest and self._earlier) and _is_edited(latest, self._earlier)
        self._earlier = latest
        self._unread = [self._delivered, self._sample_gradients(), self._sample(self._parameters)]
        self._delivered = None
        return is_edited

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
        rows = list(map(_sample_of, tensors))
        zeros = torch.zeros(_SAMPLE * any(row is None for row in rows), device=self._parameters[0].device)
        return HostCopy(torch.stack([zeros if row is None else row for row in rows]), in_order=True)


def _is_edited(latest: list[Tensor], earlier: list[Tensor]) -> bool:
    """Compare two steps. Values that are not finite show no edit."""
    delivered, applied, weights, _ = latest
    earlier_delivered, earlier_applied, before_update, after_update = earlier
    first, second = applied * earlier_delivered, earlier_applied * delivered
    lengths = first.norm(dim=1), second.norm(dim=1)
    has_turned = (first * second).sum(1) < _MIN_COSINE * lengths[0] * lengths[1]
    has_vanished = (torch.minimum(*lengths) == 0) & (torch.maximum(*lengths) > 0)
    has_moved = (weights - after_update).norm(dim=1) > _MAX_MOVE * (after_update - before_update).norm(dim=1)
    gradients, moved = int((has_turned | has_vanished).sum()), int(has_moved.sum())
    if gradients or moved:
        debug("the script has edited %d gradients in a new way, and moved %d weights", gradients, moved)
    return bool(gradients or moved)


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
