"""The setup of a round is rebuilt if, and only if, something has changed."""

from __future__ import annotations

from collections.abc import Callable
from unittest import mock

import pytest
import torch
from torch import Tensor, nn

from decent_opt.compression import make_compressor
from decent_opt.local_steps.cpd.model_buckets import ModelBuckets
from decent_opt.local_steps.state.optimizer_state import CONSENSUS_TERM, COPY, OwnState
from decent_opt.local_steps.state.replica import Replica
from decent_opt.replica import bucket
from decent_opt.replica.bucket import Fragment


def move(model: nn.Linear, optimizer: torch.optim.Optimizer) -> None:
    model.weight.data = model.weight.data.clone()


def transpose(model: nn.Linear, optimizer: torch.optim.Optimizer) -> None:
    model.weight.data = model.weight.data.t()  # the same memory


def freeze(model: nn.Linear, optimizer: torch.optim.Optimizer) -> None:
    model.weight.requires_grad_(False)


def load(model: nn.Linear, optimizer: torch.optim.Optimizer) -> None:
    optimizer.state[model.weight][CONSENSUS_TERM] = torch.ones_like(model.weight)


@pytest.mark.parametrize("change", [move, transpose, freeze, load])
def test_change_rebuilds_setup(change: Callable[[nn.Linear, torch.optim.Optimizer], None]) -> None:
    model = nn.Linear(5, 5)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    replica = Replica(optimizer, model)
    OwnState(optimizer, (COPY, CONSENSUS_TERM)).create(model.parameters(), with_outer_momentum=False)
    cuts, turn = ModelBuckets(replica, make_compressor("sign"), [], 10**6), Fragment(0)
    cuts.follow(replica.trainable())
    before = cuts.of(turn)
    assert cuts.of(turn._replace(graph=3)) is before

    change(model, optimizer)
    cuts.follow(replica.trainable())
    after = cuts.of(turn)
    assert after is not before
    cuts.follow(replica.trainable())
    assert cuts.of(turn) is after
    stepped = [p for p in (model.weight, model.bias) if p.requires_grad]
    assert addresses(after[0].bucket.pieces) == addresses(stepped)
    assert addresses(after[0].corrections) == addresses([optimizer.state[p][CONSENSUS_TERM] for p in stepped])


def addresses(tensors: list[Tensor]) -> set[int]:
    return {tensor.data_ptr() for tensor in tensors}


def test_many_parts_cut_the_model_once() -> None:
    x, parts = torch.arange(3000.0), 100
    bucket._spans.cache_clear()
    with mock.patch.object(bucket, "Bucket", wraps=bucket.Bucket) as made:
        found = [bucket for part in range(parts) for bucket in Fragment(0, part, parts).buckets([x], 10**6)]
    assert torch.equal(torch.cat([piece for bucket in found for piece in bucket.pieces]), x)
    assert (made.call_count, bucket._spans.cache_info().misses) == (parts, 1)
