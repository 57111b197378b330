"""Only what differs between ranks is broadcast or averaged."""

from __future__ import annotations

from unittest import mock

import pytest
import torch

from decent_opt import PDSGDM
from decent_opt.integrations._internal.broadcasts import differing_tensors
from decent_opt.local_steps.averages import averaging

pytestmark = pytest.mark.timeout(120)


class Opaque(torch.Tensor):
    pass


def compare(rank):
    values = torch.arange(10_000.0).view(100, 100)
    one_bit = values.clone()
    one_bit.view(torch.int32)[50, 50] ^= rank == 2
    tensors = {
        "equal": values,
        "other strides": values.T.contiguous().T if rank else values.clone(),
        "quantized": values.to(torch.uint8),
        "not a number": torch.tensor(torch.nan),
        "empty": values[:0],
        "one bit": one_bit,
        "sign of zero": torch.tensor(-0.0 if rank else 0.0),
        "order": values.roll(rank, 0),
        "subclass": values.as_subclass(Opaque),
    }
    with torch.inference_mode():
        found = set(map(id, differing_tensors(list(tensors.values()), None)))
    return [name for name, tensor in tensors.items() if id(tensor) in found]


def test_the_content_decides(ranks):
    assert ranks.run(compare, 3) == [["one bit", "sign of zero", "order", "subclass"]] * 3


def average_three_times(rank):
    weight = torch.nn.Parameter(torch.zeros(10))
    optimizer = PDSGDM([weight], lr=1.0, momentum=0.0, period=8, warmup_steps=0)
    weight.grad = torch.full_like(weight, rank)
    optimizer.step()
    with mock.patch.object(averaging, "average_", wraps=averaging.average_) as average:
        optimizer.consensus_()
        optimizer.consensus_()
        with optimizer.averaged():
            return average.call_count, weight.tolist()


def test_equal_replicas_are_not_averaged_again(ranks):
    assert ranks.run(average_three_times, 2) == [(1, [-0.5] * 10)] * 2
