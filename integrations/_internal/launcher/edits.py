"""Tell the weights that a script trains from others that it has swapped in, such as a checkpoint or a moving average.

Writes through `.data` leave no trace, so a few elements of each parameter are copied before and after each update.
Clamping, masking and other projections move the weights no farther than the update did. A larger edit is a *swap*.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from decent_opt.buckets.host_copy import HostCopy

_ELEMENTS = 32  # per parameter
_STEPS_KEPT = 16
_MARGIN = 2  # A sample's norms are inexact.
_ROUNDING = 1e-6
_UNLIKE = 4  # the factor by which the sizes of two edits differ if the ranks have not done the same


class Samples(NamedTuple):
    """A rank's samples (parameters, elements) of one step, on the CPU, or those of all ranks stacked.

    Attributes:
        before: The weights before the update.
        after: The weights after the update and its round.
        trained: The same, or the average that has replaced them since.
        edited: The weights as the script has left them.
    """

    before: Tensor
    after: Tensor
    trained: Tensor
    edited: Tensor

    def edit_sizes(self) -> Tensor:
        """Return how far the script has moved each parameter."""
        return _norms(self.edited - self.trained)

    def are_swapped(self) -> Tensor:
        """Return for each parameter whether the script has swapped in other values."""
        return self.edit_sizes() > _MARGIN * _norms(self.after - self.before) + _ROUNDING * _norms(self.trained)


def find_private(of_ranks: Sequence[Sequence[Tensor]]) -> Tensor:
    """Return for each parameter whether ranks have swapped in different things, which must not be averaged."""
    samples = Samples(*map(torch.stack, zip(*of_ranks, strict=True)))
    sizes = samples.edit_sizes()
    largest = sizes.amax(0)
    is_one_sided = largest > _UNLIKE * sizes.amin(0)
    is_unpruned = samples.edited.ne(0).all(0)  # Each replica's magnitudes may select other weights.
    have_parted = _spread(samples.edited * is_unpruned) > _spread(samples.after) + largest / (_MARGIN * _UNLIKE)
    is_private = samples.are_swapped().any(0) & (is_one_sided | have_parted)
    # The sample of a parameter that is rarely updated, such as an embedding, may not show the swap of a whole model.
    return is_private | (is_private.float().mean() > 0.5)


@torch.no_grad()
def sample(tensors: Iterable[Tensor]) -> Tensor:
    """Return evenly spaced elements of each tensor. A GPU copies 64 tensors' elements with one kernel."""
    rows = [_spaced(tensor) for tensor in tensors]
    if len({row.device for row in rows}) > 1:
        rows = [row.to(rows[0].device) for row in rows]
    return torch.stack(rows).real.contiguous() if rows else torch.zeros(0, _ELEMENTS)


class Edits:
    """The samples of one replica's last steps. Recording them never waits for the device.

    Args:
        trained: Returns the parameters that are trained now.

    Attributes:
        parameters: Those that have been trained at some time, in the same order on all ranks.
        steps: The number of updates that have ended.
        is_updating: Whether a further one has begun.
        on_step: Receives the samples of each step, some time after it.
    """

    def __init__(self, trained: Callable[[], Iterable[Tensor]]) -> None:
        self.parameters: list[Tensor] = []
        self.steps = 0
        self.is_updating = False
        self.on_step: Callable[[Samples], None] = lambda samples: None
        self._trained_parameters = trained
        self._last_edit = -_STEPS_KEPT
        self._last_read = -1
        self._past: deque[tuple[int, list[HostCopy]]] = deque(maxlen=_STEPS_KEPT)
        self._restart(self._new_parameters())

    @property
    def are_usual(self) -> bool:
        """Whether the script has recently edited the weights between two steps."""
        return self.steps - self._last_edit < _STEPS_KEPT

    def begin_update(self) -> None:
        """Record the weights as the script has left them."""
        self.is_updating = True
        if new := self._new_parameters():
            self._restart(new)
        self._start = HostCopy(sample(self.parameters))
        self._past.append((self.steps, [self._before, self._after, self._trained, self._start]))
        self.read_past()

    def read_past(self) -> None:
        """Look for edits in the samples that have arrived from the device."""
        for step, copies in list(self._past):
            if step > self._last_read and copies[-1].is_ready():
                self._last_read = step
                self.on_step(samples := Samples(*(copy.read().float() for copy in copies)))
                if step and samples.edit_sizes().any():
                    self._last_edit = step

    def end_update(self) -> None:
        """Record the weights after an update and its round."""
        self._before = self._start
        self._after = self._trained = HostCopy(sample(self.parameters))
        self.steps += 1
        self.is_updating = False

    def end_average(self) -> None:
        """Record the weights after an average."""
        self._trained = HostCopy(sample(self.parameters))

    def samples(self, now: Tensor, step: int | None = None) -> Samples:
        """Return the samples of the last step, or of an earlier one, given a CPU sample of the present weights."""
        copies = [self._before, self._after, self._trained]
        if step is not None and (step < self.steps or self.is_updating):
            copies = dict(self._past).get(step, [])
        # A stream that waits for another rank has not taken the later samples, nor made the later changes.
        taken = [copy.read() if copy.is_ready() else now for copy in copies]
        taken += [now] * (len(Samples._fields) - len(taken))
        return Samples(*(one.to(now.dtype).float() for one in taken))  # A cast of the model is not an edit.

    def has_reached(self, step: int) -> bool:
        """Return whether the device has finished the update of a step."""
        _, after, *_ = dict(self._past).get(step, [self._before, self._after])
        return self.steps >= step and after.is_ready()

    def swapped_since(self, step: int, now: Tensor) -> Tensor:
        """Return for each parameter whether the script has swapped it after a later step, but not after that one."""
        flags = [self.samples(now, one).are_swapped() for one in range(step, max(step, self.steps) + 1)]
        return torch.stack(flags).any(0) & ~flags[0]

    def _new_parameters(self) -> list[Tensor]:
        known = set(map(id, self.parameters))
        return [p for p in self._trained_parameters() if id(p) not in known and p.numel()]

    def _restart(self, new: list[Tensor]) -> None:
        self.parameters = self.parameters + new
        self._before = self._after = self._trained = self._start = HostCopy(sample(self.parameters))
        self._past.clear()


def _spaced(tensor: Tensor) -> Tensor:
    if not (count := tensor.numel()):  # DeepSpeed has offloaded it.
        return tensor.new_zeros(_ELEMENTS)
    if 1 < count < _ELEMENTS:  # Repeat it, because each element of a gate may matter.
        return tensor.as_strided((_ELEMENTS, count), (0, 1)).flatten()[:_ELEMENTS]
    return tensor.as_strided((_ELEMENTS,), ((count - 1) // (_ELEMENTS - 1),))


def _norms(rows: Tensor) -> Tensor:
    return torch.linalg.vector_norm(rows.nan_to_num(0, 0, 0), dim=-1)


def _spread(of_ranks: Tensor) -> Tensor:
    return _norms(of_ranks - of_ranks[0]).amax(0)
