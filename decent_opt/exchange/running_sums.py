"""Compress only what a backward pass has added to a gradient that was averaged before.

A script may accumulate outside `no_sync`, or leave a `.grad` that nothing clears. The engine then passes a running sum
B + g, where B is an earlier mean. Compressing it again would add an error in proportion to B in every pass, which grows
exponentially. Instead, for every method:

    1. just before autograd adds g, each rank copies B, unless the script has cleared it
    2. the ranks vote on whether all of them have any B
    3. if so, they compare each B's checksums on the device, and ignore a B that differs or that the sum no longer has
    4. the method averages the sum minus B, and each rank adds B again

The mean is unbiased for any B that all ranks share, so whatever the script does to its gradients affects only the
precision. A copy lives until its gradient's exchange ends. A script that clears its gradients makes none, and never
waits for the vote, whose result it knows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import NamedTuple
from weakref import WeakSet, ref

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle, unserializable_hook

from decent_opt._compile import untraced
from decent_opt._patching import once
from decent_opt.collectives.buckets import Sums, in_memory_order
from decent_opt.collectives.transfers import Steps
from decent_opt.communication import DistributedTransport, Transport, votes
from decent_opt.compression import lossless
from decent_opt.monitoring.optimizer_events import Order, subscribe

_EXCHANGES_BETWEEN_CHECKS = 32  # for zeroed gradients, in a script that has really accumulated
_followers: WeakSet[RunningSums] = WeakSet()  # those whose script does not always set its gradients to None


class Earlier(NamedTuple):
    """A gradient's place in a flat buffer, and this rank's B for it, if it has one."""

    span: slice
    values: Tensor | None


class RunningSums:
    """Runs steps 1 and 2 for one all-reduce.

    Args:
        levels: Transports that, one after the other, reach all of its ranks.

    Attributes:
        are_on_all_ranks: The result of this exchange's vote, or None before it. A caller that exchanges flags anyway
            may send `has_any` with them, and set the result.
        has_accumulated: Whether a backward pass has added to an earlier mean since the last exchange.
    """

    def __init__(self, levels: Sequence[Transport]) -> None:
        self.are_on_all_ranks: bool | None = None
        self.has_accumulated = False
        self._levels = [level for level in levels if level.size > 1]
        self._wait_for_vote: Callable[[], bool] = lambda: True
        # By the IDs of the parameters, because a hook that referred to its own would form a cycle.
        self._hooks: dict[int, tuple[Tensor, RemovableHandle]] = {}
        self._averaged: dict[int, Tensor] = {}  # to whose gradients no backward pass has added since their exchange
        self._copies: dict[int, Tensor] = {}
        self._exchanges_until_check = 1
        self._has_run_backward = False  # since the last exchange. Otherwise the script assigns its gradients.

    def has_any(self, parameters: Iterable[Tensor] | None = None) -> bool:
        """Return whether this rank has an earlier mean for any parameter, or for any of these."""
        keys = list(self._averaged) if parameters is None else map(id, parameters)
        gradients = (_gradient_of(self._averaged.get(key)) for key in keys)
        return bool(self._copies) or (self._has_run_backward and any(one is not None for one in gradients))

    def take(self, sums: Sums) -> list[Earlier]:
        """Return the earlier means of gradients that are about to be averaged, or none. Collective."""
        parameters, places, factor = sums
        if not (parameters and all(isinstance(parameter, Tensor) for parameter in parameters)):
            return []
        if self.are_on_all_ranks is None:
            self.are_on_all_ranks = not self._vote(not self.has_any())
        copies = []
        for parameter in parameters:
            assert isinstance(parameter, Tensor)
            if self.are_on_all_ranks:
                self._copy(id(parameter))  # This rank's backward pass may have skipped it.
            copies.append(self._copies.pop(id(parameter), None))
            self._watch(parameter)
        if not self.are_on_all_ranks:
            return []
        if factor != 1:
            copies = [None if copy is None else copy.mul_(factor) for copy in copies]
        spans = (slice(place.offset, place.offset + place.numel) for place in places)
        return list(map(Earlier, spans, copies))

    def end_exchange(self) -> None:
        """Vote again before the next gradients."""
        self.are_on_all_ranks = None
        self.has_accumulated = False
        self._exchanges_until_check -= 1
        self._has_run_backward = False

    def clear(self) -> None:
        """Release the copies, and remove the hooks until the next exchange."""
        while self._hooks:
            self._hooks.popitem()[1][1].remove()
        self._averaged.clear()
        self._copies.clear()
        self.end_exchange()

    def _watch(self, parameter: Tensor) -> None:
        key = id(parameter)
        if key not in self._hooks and parameter.requires_grad and parameter.is_leaf and parameter.numel():
            # torch would otherwise warn whenever the parameter goes to another process, such as a data loader's.
            hook = unserializable_hook(partial(_before_accumulation, ref(self), key))
            self._hooks[key] = parameter, parameter.register_hook(hook)
        if key in self._hooks:
            self._averaged[key] = parameter

    def _before_accumulation(self, key: int) -> None:
        self._has_run_backward = True
        if _gradient_of(self._hooks[key][0]) is None:
            self._forget([key])
        elif key in self._averaged:
            if self._exchanges_until_check <= 0:
                self._forget_if_zero()
            self.has_accumulated |= key in self._averaged
            self._copy(key)

    def _forget_if_zero(self) -> None:
        """Notice that the script has zeroed all gradients. This waits for a GPU, so follow `zero_grad` from then on."""
        _follow_zero_grad()
        _followers.add(self)
        gradients = [one for one in map(_gradient_of, list(self._averaged.values())) if one is not None]
        is_capturing = gradients[0].is_cuda and torch.cuda.is_current_stream_capturing()
        if is_capturing or not nn.utils.get_total_norm(gradients, torch.inf):
            self._averaged.clear()
            self._exchanges_until_check = 1
        else:
            self._exchanges_until_check = _EXCHANGES_BETWEEN_CHECKS

    def _copy(self, key: int) -> None:
        parameter = self._averaged.pop(key, None)
        if parameter is not None and (gradient := _gradient_of(parameter)) is not None:
            # A value that is not finite stays in the difference, which keeps it in the mean.
            self._copies[key] = in_memory_order(gradient).nan_to_num(0, 0, 0).reshape(-1)

    def _forget(self, keys: Iterable[int]) -> None:
        for key in keys:
            self._averaged.pop(key, None)
            self._copies.pop(key, None)

    def _vote(self, flag: bool) -> bool:
        """Return the logical OR over the ranks. Among processes, a rank whose flag is set does not wait."""
        voters = [level for level in self._levels if isinstance(level, DistributedTransport)]
        if len(voters) < len(self._levels):
            for level in self._levels:
                flag = any(level.gather(flag))
            return flag
        self._wait_for_vote()  # so that votes cannot pile up
        self._wait_for_vote = votes.start_vote(voters, flag)
        return flag or self._wait_for_vote()


class Difference:
    """Runs steps 3 and 4 for one buffer, on the stream that averages it.

    Args:
        mean: Replaces a vector with its exact mean over `ranks` ranks, bit-identical on all of them.
    """

    def __init__(self, buffer: Tensor, earlier: list[Earlier], mean: Callable[[Tensor], Steps], ranks: int) -> None:
        self._buffer = buffer
        self._earlier = earlier
        self._mean = mean
        self._ranks = ranks
        self._pairs: list[tuple[Tensor, Tensor]] = []  # each sum, and what was subtracted from it

    def around(self, reduction: Steps) -> Steps:
        """Run a reduction of the buffer on the difference."""
        yield from self._subtract()
        yield from reduction
        for total, values in self._pairs:
            total.add_(values)
        self._pairs = []

    def _subtract(self) -> Steps:
        """Subtract each earlier mean that all ranks share, unless that would enlarge the gradients."""
        # A row has the four 16-bit words of a checksum, their squares, and |x|^2 - |x - B|^2.
        rows = self._buffer.new_zeros(len(self._earlier), 9, dtype=torch.float64)
        own = {}
        for index, (span, copy) in enumerate(self._earlier):
            total = self._buffer[span]
            if copy is None or len(copy) != len(total):
                continue
            if copy.is_cuda:
                copy.record_stream(torch.cuda.current_stream(copy.device))
            own[index] = total, (values := copy.to(total))
            rows[index, :4] = lossless.checksum(values).view(1).view(torch.int16)
            rows[index, 8] = 2 * total.nan_to_num(0, 0, 0).dot(values) - values.dot(values)
        self._earlier = []
        rows[:, 4:8] = rows[:, :4].square()
        yield from self._mean(rows.view(-1))
        # Whole numbers that are not all equal have a variance of at least 1 / (2 n).
        differs = (rows[:, 4:8] - rows[:, :4].square() > 0.25 / self._ranks).any(1)
        is_ignored = differs | (rows[:, 8] < 0)
        for index, (total, values) in own.items():
            total.sub_(values.masked_fill_(is_ignored[index], 0))
        self._pairs = list(own.values())


def _gradient_of(parameter: Tensor | None) -> Tensor | None:
    gradient = None if parameter is None else parameter.grad
    return gradient if type(gradient) is Tensor and gradient.layout == torch.strided else None


@untraced
def _before_accumulation(reference: ref[RunningSums], key: int, _: Tensor) -> None:
    if (sums := reference()) is not None and key in sums._hooks:
        sums._before_accumulation(key)


@once
def _follow_zero_grad() -> None:
    subscribe("zero_grad", Order.METHOD, _on_zero_grad)


@untraced
def _on_zero_grad(owner: Optimizer | nn.Module) -> None:
    groups = [owner.parameters()] if isinstance(owner, nn.Module) else [one["params"] for one in owner.param_groups]
    keys = [id(parameter) for group in groups for parameter in group]
    for sums in list(_followers):
        sums._forget(keys)
