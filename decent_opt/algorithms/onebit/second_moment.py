"""Adam's second moments on a worker with a common model.

Before each step they take in an estimate of the mean gradient's square (`mean_square.py`), and now and then they are
averaged (`gossip/common_moment.py`). This file finds them in the optimizers for both.

With a common model a worker's Adam takes in an estimate of gbar^2, the square of the workers' mean gradient.

E gbar^2 = mu^2 + s^2 / n, where s^2 is the variance of one worker's gradient g. The first moment m has mu, and the
share `noise` of s^2. So in place of g^2 the second moment gets

    c m^2 + (w - c noise) g^2          w = n^-POWER,    c = min(1 - w, w / (2 noise))

which is w s^2 if gradients are noise. With many workers c is below 1: m's noise must not outweigh g^2, which alone
answers at once where gradients grow. They may grow a thousand times within a hundred steps, and a second moment that
waits for messages then lets steps become several times as long as DDP's.

The weights do not depend on g. One that points against m may tell of steps that overshoot on all workers; but the
gradients of a classifier have few directions, and do so by chance. Counting these for more held fine-tuning back.

At first nobody can tell noise from mu, so w falls from 1 in RAMP steps, and what v has taken in is weighed anew.
Without a warm-up of the learning rate it takes LONG_RAMP: gradients turn faster than m follows, and pass for noise.
Not so if the first ones are noise indeed (`first_gradients.py`).

v is changed before Adam's own step, by so much that this step ends at the estimate.

Do the workers' first gradients have anything in common? Adam's second moment begins by that (`mean_square.py`).

    alike = mean over a sample of the elements of  (mean_k m_k)^2 / mean_k m_k^2

m is Adam's first moment before the first round. That is 1 if all workers have the same, and 1/n if they have noise.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor

from decent_opt._compile import untraced
from decent_opt.algorithms.adam.detect import (
    adam_steps,
    groups_of_adam,
    on_accelerator,
    steps_as_adam,
)
from decent_opt.algorithms.adam.find_moments import GradientWatch, GroupMoments
from decent_opt.algorithms.adam.local_correction import add_unless_
from decent_opt.algorithms.onebit import second_moment_sync
from decent_opt.algorithms.onebit.grad_noise import are_plain
from decent_opt.buckets.bucket import flatten, piece_of
from decent_opt.buckets.compressed import BucketState
from decent_opt.buckets.host_copy import HostCopy
from decent_opt.communication import Transport
from decent_opt.native import cpu, gpu
from decent_opt.state.param_groups import FIRST_LR, OWN_MOMENT, STEP, period_now
from decent_opt.state.replica import Replica


class ParameterSlice(NamedTuple):
    """The elements of one parameter in a span of a bucket.

    Attributes:
        place: in the span.
        v: a flat view.
        steps: the number of steps that Adam has taken.
    """

    place: slice
    v: Tensor
    steps: float
    beta2: float


class SecondMomentEstimator:
    """Keeps v of one worker; `gossip.common.SecondMoments`.

    Args:
        replica: the parameters, and the optimizers that step them.
        pull: `momentum_pull`.
    """

    def __init__(self, replica: Replica, pull: float = 0.0) -> None:
        self._replica, self._pull = replica, pull
        self._trainable: dict[str, Tensor] = {}
        self._groups: dict[int, tuple[dict[str, Any], GroupMoments]] = {}  # by the parameter's id
        self._beta2: dict[int, float] = {}  # by the group's id; a schedule may change it while the thread encodes
        self._workers = 1
        self._watches: dict[GroupMoments, GradientWatch] = {}  # during a step
        self._written: dict[GroupMoments, HostCopy] = {}  # what they have found

    def on_load(self) -> None:
        """Call it when the state may be another one. The host waits for one count that is on an accelerator."""
        optimizer, self._trainable, self._beta2 = self._replica.optimizer, {}, {}
        counts = (entries.get("step") for entries in optimizer.state.values())
        count = float(next(filter(on_accelerator, counts), 0))
        self._replica.earlier_steps = max(0.0, count - optimizer.param_groups[0][STEP])

    # -- around a step of Adam -----------------------------------------------------------------------------------

    @untraced
    @torch.no_grad()
    def before_step(self, optimizer: torch.optim.Optimizer, workers: int, found_inf: Tensor | None) -> None:
        """Change v for the next step. Gradients are unscaled; `found_inf`: is it skipped?"""
        self._workers, replica = workers, self._replica
        self._watch_learning_rate()
        mixed = {id(p) for p in replica.trainable().values()}
        is_pulled = steps_as_adam(optimizer) or steps_as_adam(replica.optimizer)
        pull = is_pulled * self._pull / period_now(replica.optimizer.param_groups[0])
        for group, moments in groups_of_adam(optimizer):
            self._judge(group, moments)
            if moments.refuted:
                continue
            if moments.checks and not type(optimizer).__module__.startswith("torch."):
                self._watches[moments] = GradientWatch(group)
            alike = defaultdict[tuple[float, torch.dtype, torch.device], list[tuple[Tensor, ...]]](list)
            for p in group["params"]:
                if p.grad is None or p.grad.is_sparse or id(p) not in mixed:
                    continue
                if (v := moments.second_of(optimizer.state, p)) is not None and (steps := adam_steps(replica, p)):
                    alike[steps, v.dtype, v.device].append((v, moments.first_of(optimizer.state, p), p.grad))
            b1, b2 = map(float, group["betas"])
            self._beta2[id(group)] = b2
            for (steps, dtype, _), rows in alike.items() if b2 else ():
                second, first, gradients = map(list, zip(*rows, strict=True))
                found = weights(workers, steps, (b1, b2), pull, dtype, self._ramp)
                prepare_(second, first, gradients, found, found_inf)

    def _watch_learning_rate(self) -> None:
        """Keep the first one until a warm-up shows. Schedulers are of too many makers to ask them."""
        group = self._replica.optimizer.param_groups[0]
        step, lr = group[STEP], group.get("lr")
        if lr is None or step > 2 * LONG_RAMP:  # Adam may have skipped some
            group.pop(FIRST_LR, None)
        elif step == 0 and lr:
            group[FIRST_LR] = float(lr)
        # The host waits for a rate on an accelerator, so that is read twice only.
        elif FIRST_LR in group and (step == 1 or not on_accelerator(lr)) and float(lr) > group[FIRST_LR]:
            del group[FIRST_LR]

    def compare_first_gradients(self, transport: Transport, shards: Transport | None) -> None:
        """Take the short ramp if they are noise, which has nothing to turn; collective, before the first round."""
        state, parameters = self._replica.optimizer.state, self._parameters()
        first = [None if self._v_of(p) is None else self._groups[id(p)][1].first_of(state, p) for p in parameters]
        if are_noise(parameters, first, transport, shards):
            self._replica.optimizer.param_groups[0].pop(FIRST_LR, None)

    @property
    def _ramp(self) -> int:
        return LONG_RAMP if FIRST_LR in self._replica.optimizer.param_groups[0] else RAMP

    def after_step(self, optimizer: torch.optim.Optimizer, found_inf: Tensor | None) -> None:
        """In the first steps: check that v follows Adam's rule."""
        for group, moments in groups_of_adam(optimizer):
            if (watch := self._watches.pop(moments, None)) is not None:
                self._written[moments] = watch.after_step()
            if moments.checks:
                moments.after_step(optimizer.state, group, found_inf)

    def save_checks(self) -> None:
        """Call it before a state is saved: after loading, v is changed before any step could be checked."""
        for optimizer in self._replica.stepping:
            for group, moments in groups_of_adam(optimizer):
                self._judge(group, moments)

    def _judge(self, group: dict[str, Any], moments: GroupMoments) -> None:
        """Leave v alone for good if a step may add less to it than is taken away before."""
        moments.read_answers()
        written = self._written.pop(moments, None)
        if group.get("max_grad_norm"):  # perhaps a copy, and only above that norm, which no first step would show
            group[OWN_MOMENT] = "it clips gradients in its step (max_grad_norm)"
        elif written is not None and written.read():
            group[OWN_MOMENT] = "it changes gradients in its step"
        elif moments.refuted:
            group[OWN_MOMENT] = moments.left
        if OWN_MOMENT in group:
            moments.refuted, moments.left = True, group[OWN_MOMENT]

    @torch.no_grad()
    def restore_local_scale(self) -> None:
        """v <- v / w: Adam goes on with about the second moment that it would have alone."""
        for p in self._parameters():
            if (v := self._v_of(p)) is not None:
                v.div_(share(self._workers, adam_steps(self._replica, p) - 1, self._ramp))

    def by_name(self) -> dict[str, Tensor]:
        """v by the name of each parameter that is mixed, if it has one."""
        found = zip(self._replica.mixed, map(self._v_of, self._parameters()), strict=True)
        return {name: v for name, v in found if v is not None}

    # -- messages ------------------------------------------------------------------------------------------------

    @torch.no_grad()
    def encode(self, state: BucketState, turn: int, out: Tensor) -> None:
        """Fill `out` with v, without the bias of its start; 0 where there is none."""
        span = second_moment_sync.span(turn, state.bucket.numel)
        values = torch.zeros(span.stop - span.start, dtype=torch.float32, device=state.bucket.device)
        for one in self._slices(state, span):
            values[one.place].add_(one.v, alpha=1 / (1 - one.beta2**one.steps))
        second_moment_sync.encode(values, out, turn)

    @torch.no_grad()
    def receive(self, state: BucketState, turn: int, sent: Tensor, mean: Tensor, since: int) -> None:
        """v <- v + mean - sent, of what was sent `since` steps ago."""
        for one in self._slices(state, second_moment_sync.span(turn, state.bucket.numel)):
            weight = max(0.0, one.beta2**since - one.beta2**one.steps)
            second_moment_sync.average_(one.v, sent[one.place], mean[one.place], weight)

    def _slices(self, state: BucketState, span: slice) -> Iterator[ParameterSlice]:
        """Of the parameters in a span of a bucket that have a v."""
        parameters, at = self._parameters(), 0
        for index, start, stop in state.bucket.spans:
            begin, end, p = max(span.start, at), min(span.stop, at + stop - start), parameters[index]
            if begin < end and (v := self._v_of(p)) is not None and v.stride() == p.stride():
                elements = piece_of(v, start + begin - at, start + end - at)
                steps, (group, _) = max(1, adam_steps(self._replica, p)), self._groups[id(p)]
                beta2 = self._beta2[id(group)] if id(group) in self._beta2 else float(group["betas"][1])
                yield ParameterSlice(slice(begin - span.start, end - span.start), elements, steps, beta2)
            at += stop - start

    def _v_of(self, parameter: Tensor) -> Tensor | None:
        found = self._groups.get(id(parameter))
        return None if found is None else found[1].second_of(self._replica.optimizer.state, parameter)

    def _parameters(self) -> list[Tensor]:
        trainable = self._replica.mixed
        if trainable is not self._trainable:
            groups = (found for optimizer in self._replica.stepping for found in groups_of_adam(optimizer))
            self._groups = {id(p): (group, moments) for group, moments in groups for p in group["params"]}
            self._trainable = trainable
        return list(trainable.values())


RAMP, LONG_RAMP = 8, 24  # steps

POWER = 1.125
"""1 would be exact on average. But a worker's large gradients shorten its own steps, which are then those that count
least in the mean; with 1 runs ended as if their learning rate were lower than DDP's."""

_LEAST = 1e-37  # a float32 that no processor takes for 0; as in kernels.c
_AT_ONCE = 2**26  # elements that are changed together, which takes a copy of them


class Weights(NamedTuple):
    """v <- of_v v + of_m m^2 + of_g g^2, before Adam's step."""

    of_v: float
    of_m: float
    of_g: float


def share(workers: int, steps: float, ramp: int = RAMP) -> float:
    """w in the step that follows so many."""
    return float(workers ** (-POWER * min(1, steps / ramp)))


def weights(
    workers: int, steps: float, betas: tuple[float, float], pull: float, dtype: torch.dtype, ramp: int = RAMP
) -> Weights:
    """For a parameter that Adam has stepped `steps` times, once at least.

    Args:
        pull: the share of the way to the workers' mean that m goes in a step.
        dtype: of v. Adam adds again what is taken away here, and rounding must not leave less than 0.
    """
    (b1, b2), w = betas, share(workers, steps, ramp)
    of_mean, of_own = ((1 - b1) ** 2 / (1 - kept**2) for kept in (b1, b1 * (1 - pull)))
    noise = of_mean / workers + of_own * (1 - 1 / workers)
    c = min(1 - w, w / (2 * noise))
    of_g = max(w - c * noise, 4 * torch.finfo(dtype).eps)
    of_v = w / share(workers, steps - 1, ramp)
    anew = (1 - of_v) * (1 - b2**steps) / (1 - b1**steps) ** 2
    added = (1 - b2) / b2
    return Weights(of_v, c * (anew + added), (of_g - 1) * added)


def prepare_(v: list[Tensor], m: list[Tensor], g: list[Tensor], weights: Weights, found_inf: Tensor | None) -> None:
    """Change these v, of one dtype and device, unless `found_inf` says that the step is skipped."""
    device = v[0].device
    plain = all(are_plain(tensors, device) for tensors in zip(v, m, g, strict=True))
    skipped = None if found_inf is None else (found_inf.to(device, non_blocking=True).reshape(()) != 0).float()
    if plain and device.type == "cpu" and skipped is None and cpu.available():
        cpu.add_squares_(v, m, g, weights)
        return
    # Near 0 rounding errors are not relative, so a little less is taken away.
    least = 4 * torch.finfo(v[0].dtype).eps * torch.finfo(v[0].dtype).tiny + _LEAST
    add_squares_ = gpu.add_squares_ if plain and has_kernels(device) else _add_squares_
    add_squares_(v, m, g, *weights, least, skipped)


def has_kernels(device: torch.device) -> bool:
    """Triton's. The first call compiles them, and waits for the device."""
    return gpu.usable(device, _alike)


def _add_squares_(
    v: list[Tensor], m: list[Tensor], g: list[Tensor], of_v: float, of_m: float, of_g: float, least: float,
    skipped: Tensor | None,
) -> None:  # fmt: skip
    """v <- of_v v + of_m m^2 + min(of_g g^2 + least, 0), unless `skipped`, (), is 1."""
    for some in _batches(v):
        change = list(torch._foreach_mul(g[some], of_g))
        torch._foreach_mul_(change, g[some])
        torch._foreach_add_(change, least)
        torch._foreach_clamp_max_(change, 0.0)
        torch._foreach_addcmul_(change, m[some], m[some], value=of_m)
        if of_v != 1:
            torch._foreach_add_(change, v[some], alpha=of_v - 1)
        if skipped is None:
            torch._foreach_add_(v[some], change)
        else:
            add_unless_(v[some], change, skipped)


def _alike(device: torch.device) -> bool:
    found = []
    for add_squares_ in (gpu.add_squares_, _add_squares_):
        v, m, g = gpu.samples(3, device)
        for skipped in (None, v[0].new_zeros(()), v[0].new_ones(())):
            add_squares_(v, m, g, 0.9, 0.3, -0.5, 0.01, skipped)
        found.append(torch.cat(v))
    return torch.allclose(found[0], found[1], atol=1e-5)


def _batches(tensors: list[Tensor]) -> Iterator[slice]:
    first = numel = 0
    for end, tensor in enumerate(tensors, 1):
        numel += tensor.numel()
        if numel >= _AT_ONCE or end == len(tensors):
            yield slice(first, end)
            first, numel = end, 0


SAMPLE = 1024  # elements
NOISE = 0.1
"""Of the way from 1/n to 1. New language models and classifiers had a quarter of it, preferences (DPO) none."""


def are_noise(
    parameters: Sequence[Tensor], moments: Sequence[Tensor | None], transport: Transport, shards: Transport | None
) -> bool:
    """The same answer on all ranks; collective, and the host waits for an accelerator.

    Args:
        moments: of each parameter; None if this worker has none.
        shards: to the ranks that hold the other shards of this replica.
    """
    own = _sample(parameters, moments)
    means = torch.cat([own, own.square(), own.any().float()[None]])
    transport.average_([means])
    mean, squares, present = means.split(SAMPLE)
    alike = mean.square() / squares / present  # over the workers that have stepped
    alike, n = alike[alike.isfinite()], round(float(present) * transport.size)  # not where none has a gradient
    excess = float((alike - NOISE - (1 - NOISE) / n).sum()) if n > 1 else 0.0
    return sum([excess] if shards is None else cast("list[float]", shards.gather(excess))) < 0


def _sample(parameters: Sequence[Tensor], moments: Sequence[Tensor | None]) -> Tensor:
    """(SAMPLE,), evenly spread over all elements."""
    stride = sum(p.numel() for p in parameters) // SAMPLE + 1 | 1  # odd, or it would stay in few columns
    sample, begin = torch.zeros(SAMPLE, device=parameters[0].device if parameters else None), 0
    for parameter, moment in zip(parameters, moments, strict=True):
        if moment is not None and moment.shape == parameter.shape:
            elements = flatten(moment)[0][-begin % stride : parameter.numel() : stride]
            sample[-(-begin // stride) :][: len(elements)].copy_(elements)
        begin += parameter.numel()
    return sample.nan_to_num_(nan=0.0, posinf=0.0, neginf=0.0)
