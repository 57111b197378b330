"""Notices an optimizer that changes gradients in its step, as by clipping or centring them.

It adds other squares to its second moment than `mean_square.py` has taken away, and would take the root of a negative
number.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from decent_opt.algorithms.adam.find_moments import sample_of
from decent_opt.buckets.host_copy import HostCopy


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
