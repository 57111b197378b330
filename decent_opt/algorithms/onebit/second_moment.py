"""Estimate DDP's second moment for Adam on each worker in 1-bit sync.

Under DDP, Adam's second moment v accumulates gbar^2, the square of the mean gradient of the n workers. Here, each
worker accumulates a local estimate of gbar^2 in every step, and the workers periodically average their v
(`second_moment_sync.py`).

The estimate. E gbar^2 = mu^2 + s^2 / n, where mu and s^2 are the mean and the variance of one worker's gradient g. The
first moment m contains mu and the fraction `noise` of s^2. In place of g^2, the second moment therefore accumulates

    c m^2 + (w - c noise) g^2          w = n^-POWER,    c = min(1 - w, w / (2 noise))

which is w s^2 in expectation if the gradients are pure noise. This estimate uses m without bias correction. It is
applied by modifying v before Adam's own step, such that the step ends at the intended value. Optimizers that
may skip their update need a safer form of this (`guarded_estimate.py`). `rare_rows.py` adapts it to embedding tables.

With many workers, c is below 1: the noise in m must not outweigh g^2, the only term that responds immediately when
gradients grow. They can grow a thousandfold within a hundred steps, and a second moment that waited for messages would
then allow steps several times as long as DDP's.

The weights do not depend on g. A gradient that points against m can indicate that the steps overshoot on all workers.
But the gradients of a classifier have few directions and point against m by chance, and giving such gradients more
weight slowed down fine-tuning.

The ramp. At the start, noise cannot be distinguished from mu, so w decays from 1 to n^-POWER over RAMP steps. At each
step of the ramp, the history in v is reweighted to the new w. Unlike the estimate, the reweighting uses the
bias-corrected first moment. After t steps,

    v <- r v + (1 - r) (1 - beta2^t) c (m / (1 - beta1^t))^2          r = w_t / w_(t-1)

Without a learning-rate warm-up, the ramp takes LONG_RAMP steps, because the gradients change direction faster than m
can follow and are mistaken for noise. If a warm-up is detected late, w jumps from the long ramp to the short one, and v
is not reweighted for that jump: r takes both of its values from the current ramp.

Two workers take SLOW_RAMP steps. The estimate treats every fluctuation of g as independent noise, but while a new model
is close to instability, about half of it is common to all workers. The steps in those directions are then up to
1 / sqrt(w) times as long as DDP's, and the model may never recover. A slow ramp costs two workers little, because their
uncorrected steps are at most sqrt(2) times too short. More workers cannot afford it.

The short ramp is always used if the first gradients really are noise. `are_noise` decides this from how much the
workers' first moments m_k agree before the first round:

    agreement = mean over a sample of the elements of  (mean_k m_k)^2 / mean_k m_k^2

The agreement is 1 if all workers have the same first moment, and 1/n if they have independent noise.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decent_opt._compile import untraced
from decent_opt.algorithms.adam.detect import (
    adam_steps,
    always_updates,
    groups_of_adam,
    on_accelerator,
    steps_as_adam,
)
from decent_opt.algorithms.adam.find_moments import GradientWatch, GroupMoments
from decent_opt.algorithms.adam.local_correction import add_unless_
from decent_opt.algorithms.onebit import guarded_estimate, rare_rows, second_moment_sync
from decent_opt.algorithms.onebit.grad_noise import are_plain
from decent_opt.algorithms.onebit.guarded_estimate import GuardedEstimate
from decent_opt.buckets.bucket import flatten, piece_of
from decent_opt.buckets.compressed import BucketState
from decent_opt.buckets.host_copy import HostCopy
from decent_opt.communication import Transport
from decent_opt.native import cpu, gpu
from decent_opt.state.param_groups import FIRST_LR, OWN_MOMENT, RAMP_STEPS, STEP, period_now
from decent_opt.state.replica import Replica

# Steps over which w decays from 1, because noise cannot be distinguished from the mean gradient at first. The long ramp
# applies without a learning-rate warm-up, when gradients change direction faster than m can follow.
RAMP = 8
LONG_RAMP = 24
SLOW_RAMP = 256

# Exponent in w = n^-POWER. A value of 1 would be exact on average. But a worker's large gradients shorten its own
# steps, so those steps count least in the mean. With 1, runs ended as if their learning rate were lower than DDP's.
POWER = 1.125

_LEAST = 1e-37  # A small float32 value that no CPU flushes to 0, as in `native/kernels.c`.
_ROUNDING_MARGIN = 4  # In machine epsilons: subtract this much less from v, so that rounding cannot make it negative.
_AT_ONCE = 2**26  # Elements per batch, which limits the size of the temporary copy.

SAMPLE = 1024  # Number of elements that `are_noise` compares.

# Gradients count as noise if the agreement is less than this fraction of the way from 1/n to 1. Freshly initialized
# language models and classifiers reached a quarter of the way, and preference tuning (DPO) stayed at 1/n.
NOISE = 0.1


class ParameterSlice(NamedTuple):
    """The elements of one parameter that lie within a span of a bucket.

    Attributes:
        place: The position of the elements within the span.
        v: A flat view of their second moment.
        steps: The number of steps that Adam has taken for the parameter.
        beta2: The decay rate of the second moment.
    """

    place: slice
    v: Tensor
    steps: float
    beta2: float


class SecondMomentEstimator:
    """Maintain one worker's estimate of DDP's second moment in the state of its Adam optimizers.

    This class also encodes and applies the messages of the second-moment sync for `exchange.py`.

    Args:
        replica: The parameters and the optimizers that step them.
        pull: The option `momentum_pull`.
    """

    def __init__(self, replica: Replica, pull: float = 0.0) -> None:
        self._replica = replica
        self._pull = pull
        self._trainable: dict[str, Tensor] = {}
        self._groups: dict[int, tuple[dict[str, Any], GroupMoments]] = {}  # By parameter id.
        # By group id. A scheduler may change the group's own value while the message thread is encoding.
        self._beta2: dict[int, float] = {}
        self._workers = 1
        self._watches: dict[GroupMoments, GradientWatch] = {}  # Active during a step.
        self._written: dict[GroupMoments, HostCopy] = {}  # The results of the watches.
        # The modifications of v for the step in progress.
        self._guarded: list[GuardedEstimate] = []
        self._unguarded: list[Tensor] = []

    def on_load(self) -> None:
        """Reset cached lookups and recover Adam's step count after the optimizer state may have been replaced.

        If the step counts are on an accelerator, this synchronizes with the device to read one of them.
        """
        optimizer = self._replica.optimizer
        self._trainable = {}
        self._beta2 = {}
        counts = (entries.get("step") for entries in optimizer.state.values())
        count = float(next(filter(on_accelerator, counts), 0))
        self._replica.earlier_steps = max(0.0, count - optimizer.param_groups[0][STEP])

    # -- Optimizer step hooks ------------------------------------------------------------------------------------

    @untraced
    @torch.no_grad()
    def before_step(self, optimizer: torch.optim.Optimizer, workers: int, found_inf: Tensor | None) -> None:
        """Modify v so that the next step of `optimizer` accumulates the estimate instead of g^2.

        The gradients must already be unscaled. A nonzero `found_inf` means that the step will be skipped.
        """
        self.abort_step()  # with step hooks, this is the only way to detect that the last step raised
        self._workers = workers
        replica = self._replica
        if workers == 2 and replica.optimizer.param_groups[0][STEP] == 0:
            replica.optimizer.param_groups[0][RAMP_STEPS] = SLOW_RAMP  # Saved runs of 0.5.0 keep their ramp.
        self._watch_learning_rate()
        mixed = {id(p) for p in replica.trainable().values()}
        is_pulled = steps_as_adam(optimizer) or steps_as_adam(replica.optimizer)
        pull = is_pulled * self._pull / period_now(replica.optimizer.param_groups[0])
        may_skip = not always_updates(optimizer)
        for group, moments in groups_of_adam(optimizer):
            self._apply_checks(group, moments)
            if moments.refuted:
                continue
            if moments.checks and not type(optimizer).__module__.startswith("torch."):
                self._watches[moments] = GradientWatch(group)

            # Batch the parameters that share the same coefficients.
            tables = rare_rows.tables_in(group)
            batches = defaultdict[tuple[float, bool, torch.dtype, torch.device], list[tuple[Tensor, ...]]](list)
            for p in group["params"]:
                if p.grad is None or p.grad.is_sparse or id(p) not in mixed:
                    continue
                if (v := moments.second_of(optimizer.state, p)) is not None and (steps := adam_steps(replica, p)):
                    key = steps, id(p) in tables, v.dtype, v.device
                    batches[key].append((v, moments.first_of(optimizer.state, p), p.grad))
            b1, b2 = map(float, group["betas"])
            self._beta2[id(group)] = b2
            if not b2:
                continue
            for (steps, are_tables, dtype, _), rows in batches.items():
                second, first, gradients = map(list, zip(*rows, strict=True))
                coefficients = weights(workers, steps, (b1, b2), 0.0 if are_tables else pull, dtype, self._ramp)
                if are_tables:
                    gradients = [_of_table(g, v, workers, b2, coefficients) for v, _, g in rows]
                if may_skip:
                    fused = guarded_estimate.can_fuse(second, first, gradients)
                    parts = [slice(None)] if fused else _batches(second)  # the kernel needs no temporary tensors
                    self._guarded += [
                        GuardedEstimate(second[i], first[i], gradients[i], coefficients, b2, fused) for i in parts
                    ]
                else:
                    self._unguarded += second
                    prepare_(second, first, gradients, coefficients, found_inf)

    def _watch_learning_rate(self) -> None:
        """Detect a learning-rate warm-up by comparing the current learning rate with the first one.

        The first rate stays in the parameter group, where it selects the long ramp, until a higher rate is seen.
        Schedulers come from too many libraries to be queried directly.
        """
        group = self._replica.optimizer.param_groups[0]
        step = group[STEP]
        lr = group.get("lr")
        if lr is None or step > 2 * LONG_RAMP:  # The margin allows for steps that Adam skipped.
            group.pop(FIRST_LR, None)
        elif step == 0 and lr:
            group[FIRST_LR] = float(lr)
        # Reading a learning rate from an accelerator synchronizes with the host, so it is read only in steps 0 and 1.
        elif FIRST_LR in group and (step == 1 or not on_accelerator(lr)) and float(lr) > group[FIRST_LR]:
            del group[FIRST_LR]

    def compare_first_gradients(self, transport: Transport, shards: Transport | None) -> None:
        """Select the short ramp if the workers' first gradients are noise, which has no direction that could change.

        This is a collective operation. Call it before the first round.
        """
        state = self._replica.optimizer.state
        parameters = self._parameters()
        first = [None if self._v_of(p) is None else self._groups[id(p)][1].first_of(state, p) for p in parameters]
        if are_noise(parameters, first, transport, shards):
            for key in (FIRST_LR, RAMP_STEPS):
                self._replica.optimizer.param_groups[0].pop(key, None)

    @property
    def _ramp(self) -> int:
        """The current length of the ramp, in steps."""
        group = self._replica.optimizer.param_groups[0]
        return int(group.get(RAMP_STEPS, LONG_RAMP if FIRST_LR in group else RAMP))

    @untraced
    def after_step(self, optimizer: torch.optim.Optimizer, found_inf: Tensor | None) -> None:
        """Complete the estimate. In the first steps, also check that v follows Adam's update rule."""
        for group, moments in groups_of_adam(optimizer):
            if (watch := self._watches.pop(moments, None)) is not None:
                self._written[moments] = watch.after_step()
            if moments.checks:
                moments.after_step(optimizer.state, group, found_inf)
        self._unguarded = []
        self._complete_guarded()

    @torch.no_grad()
    def abort_step(self) -> None:
        """Make v valid again if `before_step` was not followed by `after_step`, because the step has raised."""
        if self._unguarded:
            torch._foreach_clamp_min_(self._unguarded, 0.0)
        self._unguarded = []
        self._complete_guarded()

    @torch.no_grad()
    def _complete_guarded(self) -> None:
        while self._guarded:
            self._guarded.pop().complete_()

    def save_checks(self) -> None:
        """Record the results of the checks in the parameter groups.

        Call this before saving a state: after loading, v is modified before any step could be checked.
        """
        for optimizer in self._replica.stepping:
            for group, moments in groups_of_adam(optimizer):
                self._apply_checks(group, moments)

    def _apply_checks(self, group: dict[str, Any], moments: GroupMoments) -> None:
        """Permanently disable the estimate for a group whose step may add less to v than `before_step` subtracts."""
        moments.read_answers()
        written = self._written.pop(moments, None)
        # Such an optimizer may clip a copy of the gradients, and only above that norm, so the checks could miss it.
        if group.get("max_grad_norm"):
            group[OWN_MOMENT] = "it clips gradients in its step (max_grad_norm)"
        elif written is not None and written.read():
            group[OWN_MOMENT] = "it changes gradients in its step"
        elif moments.refuted:
            group[OWN_MOMENT] = moments.left
        if OWN_MOMENT in group:
            moments.refuted = True
            moments.left = group[OWN_MOMENT]

    @torch.no_grad()
    def restore_local_scale(self) -> None:
        """Rescale v to approximately the second moment that Adam would have on a single worker: v <- v / w."""
        for p in self._parameters():
            if (v := self._v_of(p)) is not None:
                v.div_(share(self._workers, adam_steps(self._replica, p) - 1, self._ramp))

    # -- Second-moment sync --------------------------------------------------------------------------------------

    @torch.no_grad()
    def encode(self, state: BucketState, pass_index: int, out: Tensor) -> None:
        """Encode the bias-corrected v of the part of a bucket that this pass averages into `out`.

        Elements that have no second moment are encoded as 0.
        """
        span = second_moment_sync.span(pass_index, state.bucket.numel)
        parts = self._slices(state, span)
        slices = [gpu.Slice(part.v, part.place.start, 1 / (1 - part.beta2**part.steps)) for part in parts]
        second_moment_sync.encode_slices(slices, out, pass_index)

    @torch.no_grad()
    def receive(self, state: BucketState, span: slice, sent: Tensor, mean: Tensor, since: int) -> None:
        """Replace the second moments in a span of a bucket, which were sent `since` steps ago, with the workers' mean.

            v <- v + (beta2^since - beta2^t) (mean - sent)

        Here t is Adam's current step count. The factor, which is clamped at 0, undoes the bias correction of `encode`
        and applies the decay of the last `since` steps.
        """
        parts = self._slices(state, span)
        slices = [gpu.Slice(p.v, p.place.start, max(0.0, p.beta2**since - p.beta2**p.steps)) for p in parts]
        second_moment_sync.average_slices_(slices, sent, mean)

    def _slices(self, state: BucketState, span: slice) -> Iterator[ParameterSlice]:
        """Yield a slice for each parameter that overlaps a span of a bucket and has a second moment."""
        parameters = self._parameters()
        offset = 0
        for index, start, stop in state.bucket.spans:
            begin = max(span.start, offset)
            end = min(span.stop, offset + stop - start)
            p = parameters[index]
            if begin < end and (v := self._v_of(p)) is not None and v.stride() == p.stride():
                elements = piece_of(v, start + begin - offset, start + end - offset)
                steps = max(1, adam_steps(self._replica, p))
                group, _ = self._groups[id(p)]
                beta2 = self._beta2[id(group)] if id(group) in self._beta2 else float(group["betas"][1])
                yield ParameterSlice(slice(begin - span.start, end - span.start), elements, steps, beta2)
            offset += stop - start

    def _v_of(self, parameter: Tensor) -> Tensor | None:
        """Return the second moment of a parameter, or None if it has none that can be modified."""
        if id(parameter) not in self._groups:
            return None
        _, moments = self._groups[id(parameter)]
        return moments.second_of(self._replica.optimizer.state, parameter)

    def _parameters(self) -> list[Tensor]:
        """Return the exchanged parameters, and refresh the lookup of their groups if they have changed."""
        trainable = self._replica.mixed
        if trainable is not self._trainable:
            groups = (pair for optimizer in self._replica.stepping for pair in groups_of_adam(optimizer))
            self._groups = {id(p): (group, moments) for group, moments in groups for p in group["params"]}
            self._trainable = trainable
        return list(trainable.values())


class Weights(NamedTuple):
    """Coefficients of the update v <- of_v v + of_m m^2 + of_g g^2, which precedes Adam's step."""

    of_v: float
    of_m: float
    of_g: float


def share(workers: int, steps: float, ramp: int = RAMP) -> float:
    """Return the weight w for the step that follows `steps` completed steps."""
    return float(workers ** (-POWER * min(1, steps / ramp)))


def weights(
    workers: int, steps: float, betas: tuple[float, float], pull: float, dtype: torch.dtype, ramp: int = RAMP
) -> Weights:
    """Compute the coefficients for a parameter that Adam has stepped `steps` times, where `steps` is at least 1.

    Args:
        pull: The fraction of the distance to the workers' mean that m moves per step.
        dtype: The dtype of v. Adam adds back what is subtracted here, and rounding must not make the result negative.
    """
    b1, b2 = betas
    w = share(workers, steps, ramp)

    # The fraction of s^2 in m. The momentum correction makes the worker's own noise decay faster than the mean's.
    of_mean, of_own = ((1 - b1) ** 2 / (1 - decay**2) for decay in (b1, b1 * (1 - pull)))
    noise = of_mean / workers + of_own * (1 - 1 / workers)

    # The estimate is c m^2 + of_g g^2.
    c = min(1 - w, w / (2 * noise))
    of_g = max(w - c * noise, _ROUNDING_MARGIN * torch.finfo(dtype).eps)

    # During the ramp, part of the history in v is replaced with the square of the bias-corrected m.
    of_v = w / share(workers, steps - 1, ramp)
    history_weight = (1 - of_v) * (1 - b2**steps) / (1 - b1**steps) ** 2

    # Adam's step then multiplies v by b2 and adds (1 - b2) g^2.
    step_weight = (1 - b2) / b2
    return Weights(of_v, c * (history_weight + step_weight), (of_g - 1) * step_weight)


def prepare_(v: list[Tensor], m: list[Tensor], g: list[Tensor], weights: Weights, found_inf: Tensor | None) -> None:
    """Apply `weights` to the second moments `v` in place, unless `found_inf` indicates that the step is skipped.

    All tensors in `v` must have the same dtype and device.
    """
    device = v[0].device
    dtypes = gpu.DTYPES if device.type != "cpu" else (torch.float32,)
    plain = all(are_plain(tensors, device, dtypes) for tensors in zip(v, m, g, strict=True))
    skipped = None if found_inf is None else (found_inf.to(device, non_blocking=True).reshape(()) != 0).float()
    if plain and device.type == "cpu" and skipped is None and cpu.available():
        cpu.add_squares_(v, m, g, weights)
        return
    # Rounding errors near 0 are absolute rather than relative, so subtract slightly less.
    least = _ROUNDING_MARGIN * torch.finfo(v[0].dtype).eps * torch.finfo(v[0].dtype).tiny + _LEAST
    add_squares_ = gpu.add_squares_ if plain and gpu.usable(device, _alike) else _add_squares_
    add_squares_(v, m, g, *weights, least, skipped)


def _of_table(g: Tensor, v: Tensor, workers: int, beta2: float, weights: Weights) -> Tensor:
    """Return the gradient that `prepare_` takes for a table with rare rows."""
    weight = 1 + weights.of_g * beta2 / (1 - beta2)
    least = 2 * _ROUNDING_MARGIN * torch.finfo(v.dtype).eps  # rescaling rounds once more
    return rare_rows.rescaled(g, v, workers, beta2, weight, least)


def has_kernels(device: torch.device) -> bool:
    """Return whether all Triton kernels for the second moment are usable on `device`.

    The first call compiles them and synchronizes with the device.
    """
    usable = gpu.usable(device, _alike), guarded_estimate.has_kernels(device), second_moment_sync.has_kernels(device)
    return all(usable)


def are_noise(
    parameters: Sequence[Tensor], moments: Sequence[Tensor | None], transport: Transport, shards: Transport | None
) -> bool:
    """Return whether the workers' first moments agree so little that their gradients count as noise.

    This is a collective operation that returns the same result on all ranks. It synchronizes with the accelerator.

    Args:
        moments: The first moment of each parameter, or None where this worker has none.
        shards: The transport to the ranks that hold the other shards of this replica.
    """
    own = _sample(parameters, moments)
    means = torch.cat([own, own.square(), own.any().float()[None]])
    transport.average_([means])
    mean, squares, present = means.split(SAMPLE)
    agreement = mean.square() / squares / present  # Count only the workers that have taken a step.
    agreement = agreement[agreement.isfinite()]  # Drop the elements for which no worker has a gradient.
    n = round(float(present) * transport.size)
    excess = float((agreement - NOISE - (1 - NOISE) / n).sum()) if n > 1 else 0.0
    return sum([excess] if shards is None else shards.gather(excess)) < 0


def _add_squares_(
    v: list[Tensor], m: list[Tensor], g: list[Tensor], of_v: float, of_m: float, of_g: float, least: float,
    skipped: Tensor | None,
) -> None:  # fmt: skip
    """Apply v <- of_v v + of_m m^2 + min(of_g g^2 + least, 0), unless the scalar tensor `skipped` is 1."""
    for batch in _batches(v):
        change = list(torch._foreach_mul(g[batch], of_g))
        torch._foreach_mul_(change, g[batch])
        torch._foreach_add_(change, least)
        torch._foreach_clamp_max_(change, 0.0)
        torch._foreach_addcmul_(change, m[batch], m[batch], value=of_m)
        if of_v != 1:
            torch._foreach_add_(change, v[batch], alpha=of_v - 1)
        if skipped is None:
            torch._foreach_add_(v[batch], change)
        else:
            add_unless_(v[batch], change, skipped)


def _alike(device: torch.device) -> bool:
    """Return whether the Triton kernel matches the PyTorch implementation on sample data."""
    flags = gpu.table((0.0, 1.0), torch.float32, device)
    for dtype in gpu.DTYPES:
        v, m, g = gpu.samples(3, device, dtype)
        expected = [piece.float() for piece in gpu.samples(3, device, dtype)[0]]
        for skipped in flags.unbind():
            gpu.add_squares_(v, m, g, 0.9, 0.3, -0.5, 0.01, skipped)
        _add_squares_(expected, [t.float() for t in m], [t.float() for t in g], 0.9, 0.3, -0.5, 0.01, None)
        if not gpu.are_close(v, expected):
            return False
    return True


def _batches(tensors: list[Tensor]) -> Iterator[slice]:
    """Split a list of tensors into consecutive slices, each of which ends as soon as it has `_AT_ONCE` elements."""
    first = 0
    numel = 0
    for end, tensor in enumerate(tensors, 1):
        numel += tensor.numel()
        if numel >= _AT_ONCE or end == len(tensors):
            yield slice(first, end)
            first = end
            numel = 0


def _sample(parameters: Sequence[Tensor], moments: Sequence[Tensor | None]) -> Tensor:
    """Return `SAMPLE` elements of the moments, evenly spaced over all parameters, with 0 where there is no moment."""
    stride = sum(p.numel() for p in parameters) // SAMPLE + 1 | 1  # An even stride would hit only a few columns.
    sample = torch.zeros(SAMPLE, device=parameters[0].device if parameters else None)
    begin = 0
    for parameter, moment in zip(parameters, moments, strict=True):
        if moment is not None and moment.shape == parameter.shape:
            elements = flatten(moment)[0][-begin % stride : parameter.numel() : stride]
            sample[-(-begin // stride) :][: len(elements)].copy_(elements)
        begin += parameter.numel()
    return sample.nan_to_num_(nan=0.0, posinf=0.0, neginf=0.0)
