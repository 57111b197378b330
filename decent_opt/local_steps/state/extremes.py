"""Parameters with extreme entries, such as a table of logits whose forbidden entries are -1e9 or -inf.

A compressor has one scale for many elements, so a huge entry that moves, if only by weight decay, would destroy its
neighbors. Such parameters are sent uncompressed. An entry that is -inf before the first step is a mask and no sign of
divergence. During a round or an average, a finite number stands in for it.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

from decent_opt.replica.bucket import not_finite

_HUGE = 1000.0
_STAND_IN = -(2.0**50)  # A sum of its squares is still finite in float32.


def with_huge_entries(parameters: Mapping[str, Tensor]) -> list[str]:
    """Return the names of the finite parameters that have a huge entry. Synchronizes with the device."""
    filled = {name: p.detach() for name, p in parameters.items() if p.numel()}
    if not filled:
        return []
    norms = torch._foreach_norm([*filled.values()], math.inf)
    sizes = torch.stack([norm.to(norms[0].device, torch.float32) for norm in norms]).tolist()
    return [name for name, size in zip(filled, sizes, strict=True) if _HUGE <= size < math.inf]


def with_masks(parameters: Sequence[Tensor]) -> list[Tensor]:
    """Return the parameters whose only non-finite entries are -inf. Synchronizes with the device."""
    wide = [p for p in parameters if p.dtype in (torch.bfloat16, torch.float32, torch.float64) and not p.is_meta]
    flags = not_finite([p.detach() for p in wide]).tolist() if wide else []
    return [p for p, flag in zip(wide, flags, strict=True) if flag and (p < math.inf).all()]


@contextmanager
def finite_masks(tensors: Sequence[Tensor], state: Sequence[Tensor] = ()) -> Iterator[None]:
    """Replace -inf inside the block. Afterward, whatever has been mixed with it is -inf, except in `state`."""
    for tensor in (*tensors, *state):
        tensor.detach().nan_to_num_(math.nan, math.inf, _STAND_IN)
    try:
        yield
    finally:
        for tensor in map(Tensor.detach, tensors):
            tensor.masked_fill_((tensor > 2 * _STAND_IN) & (tensor < _STAND_IN / 2**10), -math.inf)
