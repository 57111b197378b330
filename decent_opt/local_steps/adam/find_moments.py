"""Find Adam's moments in the state of any optimizer, and verify that they follow Adam's update rule.

The first two state entries that have the parameter's shape are assumed to be its moments, regardless of their names.
`GroupMoments` checks this assumption during the first steps, where g is the gradient as it is after the step:

    m <- b1 m + (1 - b1) g
    v <- b2 v + (1 - b2) g^2

The assumption fails if weight decay is added to the gradient, or if the optimizer stores other quantities under Adam's
names.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from decent_opt.communication.host_copy import HostCopy
from decent_opt.local_steps.state.replica import OWN_PREFIX
from decent_opt.replica.ddp_ignored import is_ddp_ignored

_AT_ONCE = 2**26  # Elements per batch, which limits the size of the temporary copies.
_MAX_CHECKS = 10  # Maximum number of steps to check. One is not enough, because zero gradients are inconclusive.
_SAMPLE = 1024  # Number of elements to check per parameter.

# Allowed error, relative to what a step adds. It must catch a rule that accumulates (g - m)^2 instead of g^2, which
# adds 19% less in the first step with b1 = 0.9.
_TOLERANCE = 0.05
_ROUNDING_MARGIN = 4  # Additional allowed error, in machine epsilons, for rounding in the optimizer's own update.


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
            self._counts = counts
            self._groups = [[index] for index in range(len(counts))]
            self._copy = HostCopy(torch.stack([count.reshape(()) for count in counts]))
        elif self._copy is not None:
            by_count: dict[float, list[int]] = {}
            for index, count in enumerate(self._copy.read().tolist()):
                by_count.setdefault(count, []).append(index)
            self._groups = list(by_count.values())
            self._copy = None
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
        self._looks = _MAX_CHECKS  # Number of steps that remain to be checked.
        self.refuted = False
        self._answers: list[HostCopy] = []

    def before_step(self, state: dict[Tensor, Any], group: dict[str, Any]) -> None:
        """Record the step counts and, while steps are being checked, samples of the moments."""
        self.read_answers()
        self._marks = _marks(state, group)
        if self._looks:
            pairs = ((p, self._moments(state, p)) for p in group["params"])
            self._old = {p: [sample_of(m).clone() for m in moments] for p, moments in pairs if _has_precision(moments)}

    def after_step(
        self, state: dict[Tensor, Any], group: dict[str, Any], found_inf: Tensor | None
    ) -> list[SteppedParameters]:
        """Return the batches of parameters whose second moment can be corrected, or none if no step was taken."""
        self.read_answers()
        marks = self._marks
        self._marks = None
        if group.get("weight_decay") and not group.get("decoupled_weight_decay", True):
            self.left = "weight decay goes into it"
        elif not self.refuted and marks != _marks(state, group):
            batches = list(self._stepped(state, group))
            if self._looks and batches:
                self._looks -= 1
                for stepped in batches:
                    self._check_step(stepped, group, found_inf, has_snapshot=marks is not None)
            return batches
        return []

    def _stepped(self, state: dict[Tensor, Any], group: dict[str, Any]) -> Iterator[SteppedParameters]:
        """Yield the correctable parameters in batches, and record in `left` why any others are excluded."""
        batches: dict[object, SteppedParameters] = {}
        numel = 0
        for p in group["params"]:
            # A parameter that DDP ignores needs no correction, because its gradient is never averaged.
            if p.grad is None or not p.numel() or is_ddp_ignored(p):
                continue
            moments = self._moments(state, p)
            if not moments:
                continue
            count = state[p].get("step", group.get("step"))
            if p.grad.layout != torch.strided:
                self.left = "gradients are sparse"
            elif not _has_precision(moments):
                self.left = "it is kept in fewer bits than small changes need"
            elif count is None:
                self.left = "no count of steps is kept beside it"
            else:
                if not isinstance(count, Tensor) or count.device.type == "cpu":
                    count = float(count)
                m, v = moments
                numel += v.numel()
                key = v.device, v.dtype, isinstance(count, Tensor), numel // _AT_ONCE
                batch = batches.setdefault(key, SteppedParameters(self._equal[key]))
                batch.parameters.append(p)
                batch.gradients.append(real(p.grad))
                batch.first.append(m)
                batch.second.append(v)
                batch.counts.append(count)
        for batch in batches.values():
            if not isinstance(batch.counts[0], Tensor):
                # DeepSpeed's FusedAdam keeps a step count only for the last parameter of a group.
                max_count = max(batch.counts)
                batch.counts = [count or max_count for count in batch.counts]
                if not max_count:
                    continue  # No step was taken.
            yield batch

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
        values = [entries.get(name) for name in self._names]
        moments = [value for value in values if isinstance(value, Tensor) and value.shape == parameter.shape]
        return [real(value) for value in moments] if len(moments) == 2 else []

    # -- Checks of Adam's update rule ----------------------------------------------------------------------------

    @torch.no_grad()
    def _check_step(
        self, stepped: SteppedParameters, group: dict[str, Any], found_inf: Tensor | None, has_snapshot: bool
    ) -> None:
        """Check a sample of each parameter's moments against Adam's update rule.

        The result is read at the next step.

        Args:
            has_snapshot: Whether `before_step` was called. If not, only a parameter's first step can be checked.
        """
        counts = enumerate(stepped.counts)
        indices = [index for index, count in counts if has_snapshot or (isinstance(count, float) and count == 1)]
        if not indices:
            return
        g = torch.cat([sample_of(stepped.gradients[index]) for index in indices])
        g = g.to(torch.promote_types(g.dtype, torch.float32)) * (-1 if group.get("maximize") else 1)
        answers = []
        for which, (moments, beta) in enumerate(zip((stepped.first, stepped.second), group["betas"], strict=True)):
            new = torch.cat([sample_of(moments[index]) for index in indices])
            old = torch.cat([self._old_of(stepped.parameters[index], which, moments[index]) for index in indices])
            answers.append(_compare(new, old, g.square() if which else g, float(beta)))
        m_deviates, _ = answers[0]
        v_deviates, conclusive = answers[1]
        answer = torch.stack([m_deviates | v_deviates, conclusive])
        if found_inf is not None:
            answer &= found_inf.to(g.device).reshape(()) == 0
        stepped.doubt = answer[0]
        self._answers.append(HostCopy(answer))

    def _old_of(self, parameter: Tensor, which: int, now: Tensor) -> Tensor:
        """Return the sample of a moment from before the step, or zeros if the moment did not exist yet."""
        return self._old[parameter][which] if parameter in self._old else torch.zeros_like(sample_of(now))

    def read_answers(self) -> None:
        """Read the results of the checked steps, update `refuted`, and stop checking once a result is conclusive."""
        answers = [answer.read().tolist() for answer in self._answers]
        self._answers = []
        if any(deviates for deviates, _ in answers):
            self.refuted = True
            self.left = "it does not follow the squares of the gradients"
        if self.refuted or any(conclusive for _, conclusive in answers):
            self._looks = 0
            self._old = {}


_known: WeakKeyDictionary[torch.optim.Optimizer, defaultdict[int, GroupMoments]] = WeakKeyDictionary()


def moments_of(optimizer: torch.optim.Optimizer) -> Iterator[tuple[dict[str, Any], GroupMoments]]:
    """Yield each parameter group that may have Adam's moments, together with its `GroupMoments`."""
    groups = _known.setdefault(optimizer, defaultdict(GroupMoments))
    return ((group, groups[id(group)]) for group in optimizer.param_groups if has_betas(group))


def real(tensor: Tensor) -> Tensor:
    """Return a real-valued view of a tensor, or of this rank's shard if it is a DTensor."""
    if hasattr(tensor, "to_local"):
        tensor = tensor.to_local()
    return torch.view_as_real(tensor) if tensor.is_complex() else tensor


def sample_of(tensor: Tensor) -> Tensor:
    """Return the first elements of a tensor's first row, as a view if possible."""
    # A rank's shard may be empty, in which case it has no first row.
    row = tensor[(0,) * (tensor.dim() - 1)] if tensor.dim() > 1 and tensor.numel() else tensor.reshape(-1)
    return row[:_SAMPLE]


def _compare(new: Tensor, old: Tensor, value: Tensor, beta: float) -> tuple[Tensor, Tensor]:
    """Compare `new` with the moving average beta old + (1 - beta) value.

    Returns:
        Whether any element deviates, and whether the step added enough to any element for the check to be conclusive.
    """
    compute_dtype = torch.promote_types(new.dtype, torch.float32)
    added = (1 - beta) * value.to(compute_dtype)
    expected = beta * old.to(compute_dtype) + added
    rounding = _ROUNDING_MARGIN * torch.finfo(new.dtype).eps * expected.abs() + torch.finfo(new.dtype).tiny
    allowed = _TOLERANCE * added.abs()
    return ((new - expected).abs() > rounding + allowed).any(), (allowed > rounding).any()


def _marks(state: dict[Tensor, Any], group: dict[str, Any]) -> list[Any]:
    """Return values that change if the group takes a step, but not if the optimizer skips the step."""
    counts = [(state.get(p) or {}).get("step") for p in group["params"]]
    return [mark_of(count) for count in (*counts, group.get("step"))]


def _has_precision(moments: list[Tensor]) -> bool:
    """Return whether the moments exist and have enough precision for small changes.

    8-bit moments do not, and a tensor subclass that wraps other tensors may hide that it stores 8 bits.
    """
    return bool(moments) and all(m.is_floating_point() and not hasattr(m, "__tensor_flatten__") for m in moments)
