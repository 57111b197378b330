"""Find Adam's moments in the state of any optimizer, and verify that they follow Adam's update rule.

The first two state entries that have the parameter's shape are assumed to be its moments, regardless of their names.
`GroupMoments` checks this assumption during the first steps, where g is the gradient as it is after the step:

    m <- b1 m + (1 - b1) g
    v <- b2 v + (1 - b2) g^2

The assumption fails if weight decay is added to the gradient, or if the optimizer stores other quantities under Adam's
names.

`GradientWatch` detects an optimizer that modifies gradients during its step, for example by clipping or centering them.
Such an optimizer adds different squares to its second moment than `algorithms/onebit/second_moment.py` has subtracted,
and would take the square root of a negative number.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, cast
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.utils._python_dispatch import is_traceable_wrapper_subclass

from decent_opt.buckets.host_copy import HostCopy
from decent_opt.state.ddp_ignored import is_ddp_ignored
from decent_opt.state.replica import OWN_PREFIX

_AT_ONCE = 2**26  # Elements per batch, which limits the size of the temporary copies.
_LOOKS = 10  # Maximum number of steps to check. One is not enough, because zero gradients are inconclusive.
_SAMPLE = 1024  # Number of elements to check per parameter.

# Allowed error, relative to what a step adds. It must catch a rule that accumulates (g - m)^2 instead of g^2, which
# adds 19% less in the first step with b1 = 0.9.
_TOLERANCE = 0.05


def has_betas(group: dict[str, Any]) -> bool:
    """Return whether a parameter group has Adam's hyperparameters: two `betas` and `eps`."""
    betas = group.get("betas")
    return isinstance(betas, (tuple, list)) and len(betas) == 2 and "eps" in group


def mark_of(count: Any) -> Any:
    """Return a value that changes whenever a step count changes, without synchronizing with the device."""
    if not isinstance(count, Tensor):
        return count
    if count.device.type == "cpu":
        return float(count)
    return object() if count.is_inference() else count._version


class EqualCounts:
    """Group the step counts on a device by value, so that one kernel can process all parameters with the same count.

    A new list of counts is copied to the host and read on the next call. Later steps add 1 to every count, so the
    grouping remains valid.
    """

    def __init__(self) -> None:
        self._counts: list[Tensor] = []
        self._copy: HostCopy | None = None
        self._groups: list[list[int]] = []

    def groups(self, counts: list[Tensor]) -> list[list[int]]:
        """Return the indices of `counts`, grouped by equal value.

        Until the values have been read on the host, each index forms its own group.
        """
        if len(counts) != len(self._counts) or any(a is not b for a, b in zip(counts, self._counts, strict=True)):
            self._counts, self._groups = counts, [[index] for index in range(len(counts))]
            self._copy = HostCopy(torch.stack([count.reshape(()) for count in counts]))
        elif self._copy is not None:
            found: dict[float, list[int]] = {}
            for index, count in enumerate(self._copy.read().tolist()):
                found.setdefault(count, []).append(index)
            self._groups, self._copy = list(found.values()), None
        return self._groups


@dataclass
class SteppedParameters:
    """A batch of parameters with the same dtype and device that Adam has just stepped.

    All lists are in the order of `parameters`.

    Attributes:
        equal: Groups the step counts by value if they are tensors.
        first: The first moments.
        second: The second moments.
        counts: The step counts, as numbers or as tensors on an accelerator.
        doubt: True if this step shows that the state entries are not Adam's moments. None if it was not checked.
    """

    equal: EqualCounts
    parameters: list[Tensor] = field(default_factory=list)
    gradients: list[Tensor] = field(default_factory=list)
    first: list[Tensor] = field(default_factory=list)
    second: list[Tensor] = field(default_factory=list)
    counts: list[Any] = field(default_factory=list)
    doubt: Tensor | None = None


class GroupMoments:
    """Track and verify the moments of one parameter group across steps.

    Attributes:
        left: The reason why some second moments cannot be corrected, or None if all can.
        refuted: Whether the moments are known not to follow Adam's update rule.
    """

    def __init__(self) -> None:
        self.left: str | None = None
        self._names: list[str] = []
        self._marks: list[Any] | None = None
        self._old: dict[Tensor, list[Tensor]] = {}
        self._equal: defaultdict[object, EqualCounts] = defaultdict(EqualCounts)
        self._looks, self.refuted = _LOOKS, False
        self._answers: list[HostCopy] = []
        self._plain: dict[int, int] = {}  # Parameter id -> id of its v, if v is a plain tensor with enough precision.

    @property
    def checks(self) -> bool:
        """Whether steps remain to be checked, or results remain to be read."""
        return bool(self._looks or self._answers)

    def before_step(self, state: dict[Tensor, Any], group: dict[str, Any]) -> None:
        """Record the step counts and, while steps are being checked, samples of the moments."""
        self.read_answers()
        self._marks = _marks(state, group)
        if self._looks:
            found = ((p, self._moments(state, p)) for p in group["params"])
            self._old = {p: [sample_of(m).clone() for m in moments] for p, moments in found if _exact(moments)}

    def after_step(
        self, state: dict[Tensor, Any], group: dict[str, Any], found_inf: Tensor | None
    ) -> list[SteppedParameters]:
        """Return the batches of parameters whose second moment can be corrected, or none if no step was taken."""
        self.read_answers()
        marks, self._marks = self._marks, None
        if group.get("weight_decay") and not group.get("decoupled_weight_decay", True):
            self.left = "weight decay goes into it"
        elif not self.refuted and marks != _marks(state, group):
            found = list(self._stepped(state, group))
            if self._looks and found:
                self._looks -= 1
                for stepped in found:
                    self._look(stepped, group, found_inf, noted=marks is not None)
            return found
        return []

    def _stepped(self, state: dict[Tensor, Any], group: dict[str, Any]) -> Iterator[SteppedParameters]:
        """Yield the correctable parameters in batches, and record in `left` why any others are excluded."""
        found: dict[object, SteppedParameters] = {}
        numel = 0
        for p in group["params"]:
            # A parameter that DDP ignores needs no correction, because its gradient is never averaged.
            moments = [] if p.grad is None or not p.numel() or is_ddp_ignored(p) else self._moments(state, p)
            if not moments:
                continue
            count = state[p].get("step", group.get("step"))
            if p.grad.layout != torch.strided:
                self.left = "gradients are sparse"
            elif not _exact(moments):
                self.left = "it is kept in fewer bits than small changes need"
            elif count is None:
                self.left = "no count of steps is kept beside it"
            else:
                if not isinstance(count, Tensor) or count.device.type == "cpu":
                    count = float(count)
                m, v = moments
                numel += v.numel()
                place = v.device, v.dtype, isinstance(count, Tensor), numel // _AT_ONCE
                one = found.setdefault(place, SteppedParameters(self._equal[place]))
                one.parameters.append(p)
                one.gradients.append(real(p.grad))
                one.first.append(m)
                one.second.append(v)
                one.counts.append(count)
        for one in found.values():
            if not isinstance(one.counts[0], Tensor):
                # DeepSpeed's FusedAdam keeps a step count only for the last parameter of a group.
                most = max(one.counts)
                one.counts = [count or most for count in one.counts]
                if not most:
                    continue  # No step was taken.
            yield one

    def first_of(self, state: dict[Tensor, Any], parameter: Tensor) -> Tensor:
        """Return the first moment of a parameter for which `second_of` returns a tensor."""
        return real(state[parameter][self._names[0]])

    def second_of(self, state: dict[Tensor, Any], parameter: Tensor) -> Tensor | None:
        """Return a parameter's second moment as a plain tensor, or None if it is missing, refuted or quantized."""
        if self.refuted:
            return None
        kept = (state.get(parameter) or {}).get(self._names[1]) if self._names else None
        if kept is not None and self._plain.get(id(parameter)) == id(kept):
            return cast(Tensor, kept)  # Validated only once, because a model may have thousands of parameters.
        moments = [] if parameter.is_complex() else self._moments(state, parameter)
        if not _exact(moments):
            return None
        if moments[1] is kept:
            self._plain[id(parameter)] = id(kept)
        return moments[1]

    def _moments(self, state: dict[Tensor, Any], parameter: Tensor) -> list[Tensor]:
        """Return `[m, v]` of a parameter as plain tensors, or an empty list if they are missing."""
        entries = state.get(parameter) or {}
        if not self._names:
            shaped = [
                name
                for name, value in entries.items()
                if isinstance(value, Tensor) and value.shape == parameter.shape and name != "step"
                if not str(name).startswith(OWN_PREFIX)
            ]
            if len(shaped) < 2:
                return []
            self._names = shaped[:2]
        found = [entries.get(name) for name in self._names]
        whole = [value for value in found if isinstance(value, Tensor) and value.shape == parameter.shape]
        return [real(value) for value in whole] if len(whole) == 2 else []

    # -- Checks of Adam's update rule ----------------------------------------------------------------------------

    @torch.no_grad()
    def _look(self, stepped: SteppedParameters, group: dict[str, Any], found_inf: Tensor | None, noted: bool) -> None:
        """Check a sample of each parameter's moments against Adam's update rule.

        The result is read at the next step.

        Args:
            noted: Whether `before_step` was called. If not, only a parameter's first step can be checked.
        """
        counts = enumerate(stepped.counts)
        places = [place for place, count in counts if noted or (isinstance(count, float) and count == 1)]
        if not places:
            return
        g = torch.cat([sample_of(stepped.gradients[place]) for place in places])
        g = g.to(torch.promote_types(g.dtype, torch.float32)) * (-1 if group.get("maximize") else 1)
        answers = []
        for which, (moments, beta) in enumerate(zip((stepped.first, stepped.second), group["betas"], strict=True)):
            new = torch.cat([sample_of(moments[place]) for place in places])
            old = torch.cat([self._old_of(stepped.parameters[place], which, moments[place]) for place in places])
            answers.append(_compare(new, old, g.square() if which else g, float(beta)))
        (wrong, _), (wrong_too, told) = answers
        answer = torch.stack([wrong | wrong_too, told])
        if found_inf is not None:
            answer &= found_inf.to(g.device).reshape(()) == 0
        stepped.doubt = answer[0]
        self._answers.append(HostCopy(answer))

    def _old_of(self, parameter: Tensor, which: int, now: Tensor) -> Tensor:
        """Return the sample of a moment from before the step, or zeros if the moment did not exist yet."""
        return self._old[parameter][which] if parameter in self._old else torch.zeros_like(sample_of(now))

    def read_answers(self) -> None:
        """Read the results of the checked steps, update `refuted`, and stop checking once a result is conclusive."""
        answers, self._answers = [answer.read().tolist() for answer in self._answers], []
        if any(wrong for wrong, _ in answers):
            self.refuted, self.left = True, "it does not follow the squares of the gradients"
        if self.refuted or any(told for _, told in answers):
            self._looks, self._old = 0, {}


_known: WeakKeyDictionary[torch.optim.Optimizer, defaultdict[int, GroupMoments]] = WeakKeyDictionary()


def moments_of(optimizer: torch.optim.Optimizer) -> Iterator[tuple[dict[str, Any], GroupMoments]]:
    """Yield each parameter group that may have Adam's moments, together with its `GroupMoments`."""
    groups = _known.setdefault(optimizer, defaultdict(GroupMoments))
    return ((group, groups[id(group)]) for group in optimizer.param_groups if has_betas(group))


def _compare(new: Tensor, old: Tensor, value: Tensor, beta: float) -> tuple[Tensor, Tensor]:
    """Compare `new` with the moving average beta old + (1 - beta) value.

    Returns:
        Whether any element deviates, and whether the step added enough to any element for the check to be conclusive.
    """
    wide = torch.promote_types(new.dtype, torch.float32)
    added = (1 - beta) * value.to(wide)
    expected = beta * old.to(wide) + added
    rounding = 4 * torch.finfo(new.dtype).eps * expected.abs() + torch.finfo(new.dtype).tiny
    allowed = _TOLERANCE * added.abs()
    return ((new - expected).abs() > rounding + allowed).any(), (allowed > rounding).any()


def _marks(state: dict[Tensor, Any], group: dict[str, Any]) -> list[Any]:
    """Return values that change if the group takes a step, but not if the optimizer skips the step."""
    counts = [(state.get(p) or {}).get("step") for p in group["params"]]
    return [mark_of(count) for count in (*counts, group.get("step"))]


def real(tensor: Tensor) -> Tensor:
    """Return a real-valued view of a tensor, or of this rank's shard if it is a DTensor."""
    if hasattr(tensor, "to_local"):
        tensor = tensor.to_local()
    return torch.view_as_real(tensor) if tensor.is_complex() else tensor


def _exact(moments: list[Tensor]) -> bool:
    """Return whether the moments exist and have enough precision for small changes.

    8-bit moments do not, and a tensor subclass may hide that it stores 8 bits.
    """
    return bool(moments) and all(m.is_floating_point() and not is_traceable_wrapper_subclass(m) for m in moments)


def sample_of(tensor: Tensor) -> Tensor:
    """Return the first elements of a tensor's first row, as a view if possible."""
    # A rank's shard may be empty, in which case it has no first row.
    row = tensor[(0,) * (tensor.dim() - 1)] if tensor.dim() > 1 and tensor.numel() else tensor.reshape(-1)
    return row[:_SAMPLE]


class GradientWatch:
    """Detect whether an optimizer step modifies the gradients of a parameter group.

    Create the watch immediately before the step, and call `after_step` immediately after it.
    """

    def __init__(self, group: dict[str, Any]) -> None:
        found = (p.grad for p in group["params"] if p.grad is not None)
        self._gradients = [g for g in found if g.layout == torch.strided and not g.is_inference()]
        # Version counters reveal clipping even while it changes no value. They cannot be used with a fused step, which
        # may write to the gradients to unscale them.
        self._versions = None if group.get("fused") else [g._version for g in self._gradients]
        self._before = self._samples()  # Writes through `.data` do not increment the version counter.

    def after_step(self) -> HostCopy:
        """Return a host copy of a scalar that is true if the step wrote to a gradient.

        This does not synchronize with the accelerator.
        """
        written = self._versions not in (None, [g._version for g in self._gradients])
        return HostCopy((self._samples() != self._before).any() | written)

    def _samples(self) -> Tensor:
        samples = [sample_of(g).to(self._gradients[0].device) for g in self._gradients]
        return torch.cat(samples).nan_to_num() if samples else torch.zeros(0)
