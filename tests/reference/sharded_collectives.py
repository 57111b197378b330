"""Reference implementation of the collectives of a model that is sharded across hosts, in float64.

The all-gather is the concatenation of the shards. For the reduce-scatter, let S_h be the sum of the gradients of all
ranks of host h over all micro-batches, restricted to one owner's shard. An owner on host o receives

    S_o + sum over h != o of Q_h(S_h)

Q_h is the quantizer of `quantized_allreduce.py` for the shard's whole rows, and rounds all else to bfloat16. This file
models vectors and matrices. A shard must have at most one whole row, or enough of them for quantization to save bytes.
If S_h is held before it is quantized, it is rounded to bfloat16 after each micro-batch.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from tests.reference.quantized_allreduce import quantize


def reduce_scatter(
    gradients: Sequence[Sequence[Tensor]], hosts: Sequence[Sequence[int]], sizes: Sequence[int], bits: int | None
) -> list[Tensor]:
    """Return each rank's flat shard of the summed gradient.

    Args:
        gradients: For each rank, one parameter's gradient in each micro-batch.
        hosts: The ranks of each host.
        sizes: The number of consecutive elements that each rank owns.
        bits: None for unquantized messages.
    """
    sums = [torch.stack([one.double() for rank in ranks for one in gradients[rank]]).sum(0) for ranks in hosts]
    held = [_held([gradients[rank] for rank in ranks]) for ranks in hosts] if len(gradients[0]) > 1 else sums
    shards = []
    for owner, owned in enumerate(torch.arange(sums[0].numel()).split(list(sizes))):
        terms = [
            total if owner in hosts[host] or bits is None else _received(held[host], owned, bits, host)
            for host, total in enumerate(sums)
        ]
        shards.append(torch.stack(terms).sum(0).flatten()[owned])
    return shards


def _held(by_rank: Sequence[Sequence[Tensor]]) -> Tensor:
    total = torch.zeros((), dtype=torch.float64)
    for micro_batch in zip(*by_rank, strict=True):
        total = (total + torch.stack(micro_batch).double().sum(0)).bfloat16().double()
    return total


def _received(gradient: Tensor, owned: Tensor, bits: int, host: int) -> Tensor:
    result = gradient.bfloat16().double()
    if gradient.dim() == 2:
        whole_rows = torch.isin(torch.arange(gradient.numel()), owned).view(gradient.shape).all(1)
        if whole_rows.sum() > 1:
            result[whole_rows] = quantize(gradient[whole_rows], bits, sender=host)
    return result
