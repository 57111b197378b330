"""Finds Adam's moments in the state of any optimizer.

The first two entries that have a parameter's shape are taken for its moments, whatever their names. The first steps
show whether they are:

    m <- b1 m + (1 - b1) g        v <- b2 v + (1 - b2) g^2        g: the gradient, as it is after the step

They are not if weight decay goes into the gradient, or if another rule keeps something else under Adam's names.

Notices an optimizer that changes gradients in its step, as by clipping or centring them.

It adds other squares to its second moment than `mean_square.py` has taken away, and would take the root of a negative
number.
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

_AT_ONCE = 2**26  # elements that are corrected together, which takes copies of them
_LOOKS = 10  # steps that are checked at most; a step with gradients of 0 decides nothing
_SAMPLE = 1024  # elements of a parameter that are checked
_TOLERANCE = 0.05  # of what a step adds; (g - m)^2 in the place of g^2 is 19 % less in the first step, with b1 = 0.9


def has_betas(group: dict[str, Any]) -> bool:
    """Are a parameter group's hyperparameters those of Adam?"""
    betas = group.get("betas")
    return isinstance(betas, (tuple, list)) and len(betas) == 2 and "eps" in group


def mark_of(count: Any) -> Any:
    """A value that changes whenever the count does, without waiting for the device."""
    if not isinstance(count, Tensor):
        return count
    if count.device.type == "cpu":
        return float(count)
    return object() if count.is_inference() else count._version


class EqualCounts:
    """Which counts on a device are equal, so that one kernel can serve all their parameters.

    The counts are copied to the host when the list is a new one, and read at the next call. Later steps add 1 to each.
    """

    def __init__(self) -> None:
        self._counts: list[Tensor] = []
        self._copy: HostCopy | None = None
        self._groups: list[list[int]] = []

    def groups(self, counts: list[Tensor]) -> list[list[int]]:
        """Groups of indices with equal counts; as long as the host does not know them, each index is a group."""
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
    """Parameters that Adam has just stepped, of one dtype and on one device, and what belongs to them in the same
    order.

    Attributes:
        counts: of their steps, as numbers, or as tensors on an accelerator.
        equal: finds out which of those tensors are equal.
        doubt: true if this step shows that the entries are no moments; None if it was not checked.
    """

    equal: EqualCounts
    parameters: list[Tensor] = field(default_factory=list)
    gradients: list[Tensor] = field(default_factory=list)
    first: list[Tensor] = field(default_factory=list)
    second: list[Tensor] = field(default_factory=list)
    counts: list[Any] = field(default_factory=list)
    doubt: Tensor | None = None


class GroupMoments:
    """The moments of one parameter group, from step to step.

    Attributes:
        left: why some second moments cannot be corrected; None if all can.
        refuted: is it known that they do not follow Adam's rule?
    """

    def __init__(self) -> None:
        self.left: str | None = None
        self._names: list[str] = []
        self._marks: list[Any] | None = None
        self._old: dict[Tensor, list[Tensor]] = {}
        self._equal: defaultdict[object, EqualCounts] = defaultdict(EqualCounts)
        self._looks, self.refuted = _LOOKS, False
        self._answers: list[HostCopy] = []
        self._plain: dict[int, int] = {}  # ids of parameters -> of their v, if that is a plain tensor of enough bits

    @property
    def checks(self) -> bool:
        """Have steps to be checked still?"""
        return bool(self._looks or self._answers)

    def before_step(self, state: dict[Tensor, Any], group: dict[str, Any]) -> None:
        """Remember what the coming step changes."""
        self.read_answers()
        self._marks = _marks(state, group)
        if self._looks:
            found = ((p, self._moments(state, p)) for p in group["params"])
            self._old = {p: [sample_of(m).clone() for m in moments] for p, moments in found if _exact(moments)}

    def after_step(
        self, state: dict[Tensor, Any], group: dict[str, Any], found_inf: Tensor | None
    ) -> list[SteppedParameters]:
        """The parameters whose second moment can be corrected; none if no step was taken."""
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
        found: dict[object, SteppedParameters] = {}
        numel = 0
        for p in group["params"]:
            # A parameter that each worker has for itself needs no correction: its gradient is never averaged.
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
                # DeepSpeed's FusedAdam keeps a count for the last parameter of a group only.
                most = max(one.counts)
                one.counts = [count or most for count in one.counts]
                if not most:
                    continue  # no step was taken
            yield one

    def first_of(self, state: dict[Tensor, Any], parameter: Tensor) -> Tensor:
        """m, of a parameter that has a `second_of`."""
        return real(state[parameter][self._names[0]])

    def second_of(self, state: dict[Tensor, Any], parameter: Tensor) -> Tensor | None:
        """v as a plain tensor of the parameter's shape; None if there is none, or none of enough bits."""
        if self.refuted:
            return None
        kept = (state.get(parameter) or {}).get(self._names[1]) if self._names else None
        if kept is not None and self._plain.get(id(parameter)) == id(kept):
            return cast(Tensor, kept)  # found out once, since a model may have thousands of parameters
        moments = [] if parameter.is_complex() else self._moments(state, parameter)
        if not _exact(moments):
            return None
        if moments[1] is kept:
            self._plain[id(parameter)] = id(kept)
        return moments[1]

    def _moments(self, state: dict[Tensor, Any], parameter: Tensor) -> list[Tensor]:
        """m and v as plain tensors; empty if they are not there."""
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

    # -- are they moments? ---------------------------------------------------------------------------------------

    @torch.no_grad()
    def _look(self, stepped: SteppedParameters, group: dict[str, Any], found_inf: Tensor | None, noted: bool) -> None:
        """Check a sample of each parameter's moments against the rule; the answer is read at the next step.

        Args:
            noted: was `before_step` called? Otherwise only a parameter's first step can be checked.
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
        """The sample of a moment before the step; 0 if there was none."""
        return self._old[parameter][which] if parameter in self._old else torch.zeros_like(sample_of(now))

    def read_answers(self) -> None:
        """Set `refuted` by the steps that were checked."""
        answers, self._answers = [answer.read().tolist() for answer in self._answers], []
        if any(wrong for wrong, _ in answers):
            self.refuted, self.left = True, "it does not follow the squares of the gradients"
        if self.refuted or any(told for _, told in answers):
            self._looks, self._old = 0, {}


_known: WeakKeyDictionary[torch.optim.Optimizer, defaultdict[int, GroupMoments]] = WeakKeyDictionary()


def moments_of(optimizer: torch.optim.Optimizer) -> Iterator[tuple[dict[str, Any], GroupMoments]]:
    """Each parameter group that may have Adam's moments, and these."""
    groups = _known.setdefault(optimizer, defaultdict(GroupMoments))
    return ((group, groups[id(group)]) for group in optimizer.param_groups if has_betas(group))


def _compare(new: Tensor, old: Tensor, value: Tensor, beta: float) -> tuple[Tensor, Tensor]:
    """Is new <- beta old + (1 - beta) value wrong anywhere? And was anywhere enough added to decide that?"""
    wide = torch.promote_types(new.dtype, torch.float32)
    added = (1 - beta) * value.to(wide)
    expected = beta * old.to(wide) + added
    rounding = 4 * torch.finfo(new.dtype).eps * expected.abs() + torch.finfo(new.dtype).tiny
    allowed = _TOLERANCE * added.abs()
    return ((new - expected).abs() > rounding + allowed).any(), (allowed > rounding).any()


def _marks(state: dict[Tensor, Any], group: dict[str, Any]) -> list[Any]:
    """Values that change if the group takes a step, and not if the optimizer skips it."""
    counts = [(state.get(p) or {}).get("step") for p in group["params"]]
    return [mark_of(count) for count in (*counts, group.get("step"))]


def real(tensor: Tensor) -> Tensor:
    """The tensor as real numbers; of a DTensor this rank's shard."""
    if hasattr(tensor, "to_local"):
        tensor = tensor.to_local()
    return torch.view_as_real(tensor) if tensor.is_complex() else tensor


def _exact(moments: list[Tensor]) -> bool:
    """Do they have enough bits for small changes? Not in 8 bits, which a tensor subclass may hide."""
    return bool(moments) and all(m.is_floating_point() and not is_traceable_wrapper_subclass(m) for m in moments)


def sample_of(tensor: Tensor) -> Tensor:
    """The first elements of the first row; a view if possible."""
    # A rank's shard may be empty, and has no row then.
    row = tensor[(0,) * (tensor.dim() - 1)] if tensor.dim() > 1 and tensor.numel() else tensor.reshape(-1)
    return row[:_SAMPLE]


class GradientWatch:
    """Make it right before a step of this parameter group, and call `after_step` right after."""

    def __init__(self, group: dict[str, Any]) -> None:
        found = (p.grad for p in group["params"] if p.grad is not None)
        self._gradients = [g for g in found if g.layout == torch.strided and not g.is_inference()]
        # Clipping writes also where it changes nothing yet. So does a fused step, which may have to unscale.
        self._versions = None if group.get("fused") else [g._version for g in self._gradients]
        self._before = self._samples()  # writes through `.data` are not counted

    def after_step(self) -> HostCopy:
        """(), true if the step has written to a gradient. The host does not wait for an accelerator."""
        written = self._versions not in (None, [g._version for g in self._gradients])
        return HostCopy((self._samples() != self._before).any() | written)

    def _samples(self) -> Tensor:
        samples = [sample_of(g).to(self._gradients[0].device) for g in self._gradients]
        return torch.cat(samples).nan_to_num() if samples else torch.zeros(0)
