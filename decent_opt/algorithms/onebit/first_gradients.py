"""Do the workers' first gradients have anything in common? Adam's second moment begins by that (`mean_square.py`).

    alike = mean over a sample of the elements of  (mean_k m_k)^2 / mean_k m_k^2

m is Adam's first moment before the first round. That is 1 if all workers have the same, and 1/n if they have noise.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

import torch
from torch import Tensor

from decent_opt.buckets.bucket import flatten
from decent_opt.communication import Transport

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
