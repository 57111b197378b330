"""With a target number of buckets, as on a GPU, 1-bit sync does not have more buckets for a larger model."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from decent_opt.algorithms.reference_copies import ModelBuckets
from decent_opt.buckets.bucket import Fragment
from decent_opt.compression import Sign
from decent_opt.state.optimizer_state import COPY
from decent_opt.state.replica import Replica


@pytest.mark.parametrize(
    ("layers", "reducers", "parts", "per_round"),
    [(6, 4, 1, 8), (74, 4, 1, 16), (480, 4, 1, 16), (480, 32, 1, 32), (480, 4, 8, 4)],
    ids=["100M", "1.2B", "8B", "8B, many workers", "8B, parts"],
)
def test_the_number_of_buckets_does_not_grow(layers: int, reducers: int, parts: int, per_round: int) -> None:
    parameters = [nn.Parameter(torch.empty(4096, 4096, device="meta")) for _ in range(layers)]
    optimizer = torch.optim.SGD(parameters)
    for parameter in parameters:
        optimizer.state[parameter][COPY] = torch.empty_like(parameter)
    buckets = ModelBuckets(Replica(optimizer, None), Sign(), [], 25_000_000, [COPY], reducers)
    buckets.aim_for(16)
    assert [len(buckets.of(Fragment(0, part, parts))) for part in range(parts)] == [per_round] * parts
