"""Average the gradients of a host's ranks: during the backward pass if all of them run it, and otherwise in the step.

A pass that DDP would have synchronized takes three steps:

    1. The ranks vote whether all of them are in such a pass. If not, its gradients stay local.
    2. Each bucket is summed in place, in its own dtype, as soon as this rank has its gradients. All ranks launch all
       buckets in one order, that in which the last pass completed them. A missing gradient counts as zero.
    3. The ranks compare which gradients they had, and which the pass has changed again. These are sent once more.

The optimizer's step answers the votes of ranks that run more passes. It then averages the gradients, unless all ranks
still have the last pass's result. Averaging twice does no harm, since a mean plus local terms averages correctly.
Votes travel over gloo, so nothing here waits for an accelerator.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils.hooks import RemovableHandle
from torch.utils.weak import TensorWeakRef

from decent_opt._compile import untraced
from decent_opt._private_api import END_OF_BACKWARD, HOST_GRADIENTS
from decent_opt.communication import DistributedTransport
from decent_opt.communication.collective_count import count_collectives, start_counting
from decent_opt.communication.host_transports import GradientTransport
from decent_opt.local_steps.state.next_pass import next_pass_of
from decent_opt.monitoring.optimizer_events import follow_scalers, scaled_step
from decent_opt.replica.backward_hooks import add_hook, after_backward, hook_of, remove_hooks, weak_hook
from decent_opt.replica.bucket import flatten, not_finite
from decent_opt.replica.ddp_ignored import is_ddp_ignored
from decent_opt.replica.optimizer_step import Scaling

logger = logging.getLogger(__name__)

BUCKET_BYTES = 25 * 2**20  # as in DDP
# A pass waits this many seconds for the others, which may instead be waiting for this rank in a collective of the
# script. If they have indeed run another number of passes, no pass waits during the following steps.
PATIENCE = 20.0
PAUSED_STEPS = 1000


class _Vote(NamedTuple):
    """Where a rank is. The maxima of a value and of its negative show whether it is equal on all ranks."""

    is_in_pass: int = 0
    is_in_step: int = 0
    digest: int = 0
    minus_digest: int = 0
    passes: int = 0
    minus_passes: int = 0
    has_local_gradients: int = 0
    has_lost_patience: int = 0
    is_skipping: int = 0
    has_scaler: int = 0


class HostGradients:
    """Keeps the gradients of a host's ranks equal. Construction is collective among them.

    Attributes:
        scales_may_differ: Whether the next step compares the ranks' GradScalers, which waits for the accelerator.
    """

    def __init__(self, inside: DistributedTransport, model: torch.nn.Module | None, device: torch.device) -> None:
        END_OF_BACKWARD.check()
        HOST_GRADIENTS.check()
        follow_scalers()
        self.transport = GradientTransport(inside)
        self.transport.average_([torch.zeros(1, device=device)])  # NCCL would otherwise connect at the memory peak.
        self._inside = inside
        self._model = model
        self._device = device
        self._hooks: dict[Tensor, RemovableHandle | None] = {}  # in the same order on all ranks
        self._arrivals: dict[Tensor, int] = {}  # in the last pass, on the rank where each came latest
        self._averaged: dict[Tensor, tuple[TensorWeakRef, int]] = {}  # each gradient, and its version then
        self._sum: _Sum | None = None
        self._backward_id = -1
        self._paused_steps = 0
        self.scales_may_differ = True
        start_counting(dist.group.WORLD)
        self._begin_step()

    def watch(self, optimized: Iterable[Tensor]) -> None:
        """Follow the gradients of an optimizer's parameters, and of those in the model that nothing else follows."""
        own = dict.fromkeys(p for p in optimized if not is_ddp_ignored(p))
        if own.keys() <= self._hooks.keys():
            return
        self.release()
        for p in dict.fromkeys([*(() if self._model is None else self._model.parameters()), *own]):
            if p in own or not (hook_of(p) or is_ddp_ignored(p)):
                self._hooks[p] = add_hook(p, weak_hook(self))

    def release(self) -> None:
        """Leave all gradients local until the next call of `watch`."""
        remove_hooks(self._watched())
        self._hooks = {}

    @untraced
    def note_gradient(self, parameter: Tensor) -> None:
        """Take a parameter's new gradient into this pass's average, if there is one."""
        self._averaged.pop(parameter, None)
        if self._sum is None and (next_pass := next_pass_of.get(parameter)) and next_pass.averages:
            next_pass.averages = False
            is_captured = parameter.is_cuda and torch.cuda.is_current_stream_capturing()  # Replays would not vote.
            if not (is_captured or torch.is_grad_enabled()):  # With `create_graph`, autograd needs the local values.
                self._begin_pass()
        if self._sum is not None:
            if (backward_id := torch._C._current_graph_task_id()) != self._backward_id:
                self._backward_id = backward_id
                after_backward(self._end_pass)
            self._sum.add(parameter)

    @untraced
    @torch.no_grad()
    def complete_(self, parameters: list[Tensor], scaling: Scaling) -> None:
        """Make the gradients that a step is about to use equal on all ranks, and share an overflow. Collective."""
        self._end_pass()  # It may have raised.

        # Clipping edits the gradients on all ranks alike, but a single rank may also have zeroed them.
        edits = [self._count_edits(p) for p in parameters]
        digest = sum(filter(None, edits))
        is_skipping = all(p.grad is None for p in parameters)
        flags = None in edits, self._has_lost_patience, is_skipping, scaled_step() is not None
        own = _Vote(0, 1, digest, -digest, self._passes, -self._passes, *flags)
        while (vote := self._vote(own)) is None or vote.is_in_pass:
            pass
        self._paused_steps = max(0, self._paused_steps - 1)
        if vote.has_lost_patience and vote.passes != -vote.minus_passes:
            self._pause()
        had_other_scales = vote.has_scaler and self._equalize_scales(parameters, scaling, vote)
        if had_other_scales or vote.has_local_gradients or vote.digest != -vote.minus_digest:
            self._average_in_step(parameters, scaling, vote)
        for parameter in parameters:
            self._averaged.pop(parameter, None)
        self._begin_step()

    def _begin_step(self) -> None:
        self._passes = 0
        self._votes_in_passes = not self._paused_steps
        self._has_lost_patience = False
        self._collectives = self._count_collectives()

    def _vote(self, own: _Vote, patience: float | None = None) -> _Vote | None:
        if self.transport.timeout != self._inside.timeout:
            self.transport.wait_up_to(self._inside.timeout)
        values = self.transport.vote(own, patience)
        return None if values is None else _Vote(*values)

    def _begin_pass(self) -> None:
        """Start the sum of this pass if all ranks are in one, with the same trainable parameters."""
        self._passes += 1
        watched = self._watched()
        for next_pass in filter(None, map(next_pass_of.get, watched)):  # This pass serves all wrappers.
            next_pass.averages = False
        if not self._votes_in_passes:
            return
        trainable = [index for index, p in enumerate(watched) if p.requires_grad]
        # With NCCL, the sum must also have the same place among the script's collectives on all ranks.
        digest = hash((*trainable, self._count_collectives() - self._collectives)) >> 1
        vote = self._vote(_Vote(1, 0, digest, -digest), min(PATIENCE, self._inside.timeout / 2))
        self._has_lost_patience = vote is None
        if vote is None or vote.is_in_step or vote.digest != -vote.minus_digest:
            self._votes_in_passes = False
            return
        buckets = _buckets([watched[index] for index in trainable])
        buckets.sort(key=lambda bucket: max(self._arrivals.get(p, 0) for p in bucket))
        self._sum = _Sum(self.transport, buckets)

    @untraced
    def _end_pass(self) -> None:
        """Reentrant checkpointing queues this several times, of which the first counts."""
        running, self._sum = self._sum, None
        self._backward_id = -1
        if running is not None:
            self._arrivals = running.finish()
            gradients = ((p, p.grad) for p in self._arrivals)
            self._averaged = {p: (TensorWeakRef(one), one._version) for p, one in gradients if one is not None}

    def _equalize_scales(self, parameters: list[Tensor], scaling: Scaling, vote: _Vote) -> bool:
        """Give all GradScalers the first one's state, since passes average scaled gradients. Return if any differed."""
        if vote.is_skipping:  # That rank's GradScaler misses this step.
            self.scales_may_differ = True
            return False
        if not self.scales_may_differ:
            return False
        self.scales_may_differ = False
        step = scaled_step()
        first, *others = filter(None, self.transport.gather(step and step.scaler.state_dict()))
        if all(other == first for other in others):
            return False
        scaling.unscale_(parameters)
        if step is not None:
            step.scaler.load_state_dict(first)
        return True

    def _average_in_step(self, parameters: list[Tensor], scaling: Scaling, vote: _Vote) -> None:
        scaling.unscale_(parameters)
        _Sum(self.transport, _buckets(parameters)).finish()
        overflow = torch.zeros(1, device=self._device)
        if scaling.found_inf is not None:
            overflow.copy_(scaling.found_inf)
        self.transport.average_([overflow])
        if scaling.found_inf is not None:
            scaling.found_inf = (overflow[0] > 0).float()
            if (step := scaled_step()) is not None:  # Later passes average scaled gradients, so the scales must agree.
                for flag in step.scaler._per_optimizer_states[id(step.optimizer)]["found_inf_per_device"].values():
                    flag.copy_(scaling.found_inf)
        # A skipped step has no GradScaler. And the pass has already spread the NaN for which a rank skips its step.
        elif vote.is_skipping and (overflow or _has_non_finite_gradient(parameters)):
            for parameter in parameters:
                parameter.grad = None

    def _count_edits(self, parameter: Tensor) -> int | None:
        """Return how often a gradient was changed in place since its average, or None if it is not that average."""
        gradient = parameter.grad
        if parameter not in self._averaged:
            return 0 if gradient is None else None
        averaged, version = self._averaged[parameter]
        return None if gradient is None or gradient is not averaged() else gradient._version - version

    def _count_collectives(self) -> int:
        if not self.transport.is_stream_ordered(self._device):
            return 0
        return count_collectives(dist.group.WORLD, self._device)

    def _pause(self) -> None:
        self._paused_steps = PAUSED_STEPS
        if self.transport.rank == 0:
            logger.warning(
                "The ranks of this host have run different numbers of backward passes, so for %d steps they average "
                "their gradients in the optimizer's step, which is slower. Run all passes but the last in no_sync().",
                PAUSED_STEPS,
            )

    def _watched(self) -> list[Tensor]:
        """Return the parameters that no other optimizer has taken over since `watch`."""
        return [p for p, hook in self._hooks.items() if hook is not None and hook_of(p) is hook]


class _Sum:
    """One average of some buckets of gradients, which all ranks launch in the given order."""

    def __init__(self, transport: GradientTransport, buckets: list[list[Tensor]]) -> None:
        self._transport = transport
        self._buckets = buckets
        self._bucket_of = {p: index for index, bucket in enumerate(buckets) for p in bucket}
        self._awaited = [set(bucket) for bucket in buckets]
        self._waits: list[Callable[[], None]] = []  # one for each bucket that was launched
        self._guards: list[RemovableHandle] = []
        self._arrivals: dict[Tensor, int] = {}
        self._changed: set[Tensor] = set()  # since their launch
        self._missing: set[Tensor] = set()
        self._sparse_dims: dict[Tensor, int] = {}
        self._streams: set[Any] = set()  # on which this pass has run our hooks
        self._kept: list[Tensor] = []  # read on another stream than their own, which could reuse freed memory too early

    def add(self, parameter: Tensor) -> None:
        """Launch the buckets that earlier gradients have completed. The script's hooks may still change this one."""
        if not parameter.is_cpu:
            self._streams.add(torch.get_device_module(parameter.device).current_stream(parameter.device))
        while (index := len(self._waits)) < len(self._buckets) and not self._awaited[index]:
            self._wait_for_streams(self._buckets[index][0].device)
            wait = self._launch(self._buckets[index])
            self._waits.append(wait)
            # Reentrant checkpointing accumulates a shared parameter's gradient several times.
            self._guards += [p.register_hook(partial(self._guard, wait)) for p in self._buckets[index]]
        if (own := self._bucket_of.get(parameter)) is not None:
            self._arrivals[parameter] = len(self._arrivals)
            self._awaited[own].discard(parameter)
            if own < len(self._waits):
                self._changed.add(parameter)

    def finish(self) -> dict[Tensor, int]:
        """Complete the average, and return how late each gradient came on the rank where it came latest."""
        for guard in self._guards:
            guard.remove()
        self._waits += map(self._launch, self._buckets[len(self._waits) :])
        parameters = list(self._bucket_of)
        if not parameters:
            return {}
        own = [
            (
                self._arrivals.get(p, len(parameters)),
                p in self._changed,
                p not in self._missing,
                self._sparse_dims.get(p, 0),
            )
            for p in parameters
        ]
        maxima = self._transport.start_maximum_(torch.tensor(own, dtype=torch.int32, device="cpu"))()
        arrivals, changed, present, sparse_dims = maxima.T.tolist()
        for wait in self._waits:
            wait()
        for bucket in _buckets([p for p, is_changed in zip(parameters, changed, strict=True) if is_changed]):
            self._launch(bucket)()
        for p, is_present, dims in zip(parameters, present, sparse_dims, strict=True):
            if not is_present:
                p.grad = None
            elif dims and p.grad is not None:
                p.grad = p.grad.to_sparse(dims)
        return dict(zip(parameters, arrivals, strict=True))

    def _guard(self, wait: Callable[[], None], gradient: Tensor) -> None:
        """Finish a bucket's sum before a gradient is added to it."""
        self._wait_for_streams(gradient.device)  # Only the first call of `wait` orders its stream.
        wait()

    def _wait_for_streams(self, device: torch.device) -> None:
        """Order the current stream after the others of this pass. Autograd itself does that only at the pass's end.

        A parameter's hooks run on the stream of its forward pass, and a model may have several.
        """
        if device.type == "cpu":
            return
        current = torch.get_device_module(device).current_stream(device)
        self._streams.add(current)
        for stream in self._streams - {current}:
            current.wait_stream(stream)

    @torch.no_grad()
    def _launch(self, bucket: list[Tensor]) -> Callable[[], None]:
        flat = []
        shared = []  # gradients with their copies, which are summed instead
        for p in bucket:
            if p.grad is None:
                self._missing.add(p)
                p.grad = torch.zeros_like(p)
            elif p.grad.is_sparse:
                self._sparse_dims[p] = p.grad.sparse_dim()
                self._kept.append(p.grad)
                p.grad = torch.zeros_like(p).add_(p.grad)
            elif p.grad.stride() != p.stride() or flatten(p.grad)[1]:  # All ranks need one order in memory.
                self._kept.append(p.grad)
                p.grad = torch.empty_like(p).copy_(p.grad)
            is_shared = _shares_memory(p.grad)
            flat.append(flatten(p.grad.clone() if is_shared else p.grad)[0])
            if is_shared:
                shared.append((flatten(p.grad)[0], flat[-1]))
                self._kept.append(flat[-1])
        torch._foreach_div_(flat, self._transport.size)  # first, as in DDP, so that float16 does not overflow
        wait_for_sum = self._transport.start_sum_(flat)

        def wait() -> None:
            wait_for_sum()
            while shared:
                Tensor.copy_(*shared.pop())

        return wait


def _shares_memory(gradient: Tensor) -> bool:
    """Return whether another gradient may be the same memory, or the rest of the backward pass may still read it.

    Autograd does not copy the gradient of `a` in `x + a.view(shape)`. A view is a place that the script has assigned.
    """
    tensors = torch._C._storage_Use_Count(gradient.untyped_storage()._cdata) - 1  # without Python's own reference
    return tensors > 1 and gradient._base is None


def _has_non_finite_gradient(parameters: list[Tensor]) -> bool:
    gradients = [p.grad.to_dense() for p in parameters if p.grad is not None]
    return any(not_finite([flatten(gradient)[0]]).any() for gradient in gradients)


def _buckets(parameters: list[Tensor]) -> list[list[Tensor]]:
    """Group parameters from last to first. The groups depend on no earlier pass, so a resumed run rounds alike."""
    buckets: list[list[Tensor]] = []
    last: dict[object, tuple[list[Tensor], int]] = {}
    for p in filter(torch.numel, reversed(parameters)):
        bucket, nbytes = last.get((p.dtype, p.device), ([], BUCKET_BYTES))
        if nbytes >= BUCKET_BYTES:
            bucket, nbytes = [], 0
            buckets.append(bucket)
        bucket.append(p)
        last[p.dtype, p.device] = bucket, nbytes + p.nbytes
    return buckets
