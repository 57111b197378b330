"""Which steps of replicas the look finds ordinary."""

import math

import pytest
import torch
from torch import nn

from decent_opt.exchange.attachment import attachment_of
from tests.sparse.prescribed import sparse


class Noise(nn.Module):
    """Two matrices that can be sliced, and a thin head. A factor of 0 leaves one unused."""

    def __init__(self, seed):
        super().__init__()
        self.weights = nn.ParameterList(torch.zeros(rows, 64) for rows in (64, 64, 2))
        self.generator = torch.Generator().manual_seed(seed)

    def forward(self, factors):
        pairs = (pair for pair in zip(self.weights, factors, strict=True) if pair[1])
        return sum((w * torch.randn(w.shape, generator=self.generator)).sum() * factor for w, factor in pairs)


class Script:
    """A DDP model whose gradients are cleared by hand, and a letter for each exchange that was sliced."""

    def __init__(self, rank):
        self.model = nn.parallel.DistributedDataParallel(Noise(rank), find_unused_parameters=True)
        self.weights = list(self.model.parameters())
        self.sliced = ""

    def backward(self, factors=(1, 1, 1), scale=lambda loss: loss):
        for weight in self.weights:
            weight.grad = None
        scale(self.model(factors)).backward()
        self.sliced += "s" if attachment_of(self.model).state.sparse.regularity.has_sliced else "."


def with_factors(rank, factors, is_scaled):
    with sparse():
        script = Script(rank)
        optimizer = torch.optim.SGD(script.weights, 1e-3)
        scaler = torch.amp.GradScaler("cpu", enabled=is_scaled)
        for step in range(8):
            script.backward(factors.get(step, (1, 1, 1)), scaler.scale)
            scaler.step(optimizer)
            scaler.update()
    return script.sliced


@pytest.mark.parametrize(
    ("factors", "is_scaled"),
    [
        pytest.param({4: (30, 30, 30)}, True, id="a spike soon after the loss scale is known"),
        pytest.param({0: (30, 30, 30), 4: (30, 30, 30)}, False, id="a spike after one in the first step"),
        pytest.param({4: (1, 1, math.inf)}, True, id="an overflow in the head alone"),
    ],
)
def test_an_outlier_is_whole_and_the_next_step_is_sliced(own_ranks, factors, is_scaled):
    assert own_ranks.run(with_factors, 2, (factors, is_scaled)) == ["..ss.sss"] * 2


def take_turns(rank, both_have_gradients):
    with sparse():
        script = Script(rank)
        optimizers = [torch.optim.SGD([weight], 1e-3) for weight in script.weights[:2]]
        for step in range(6):
            script.backward((1, 1, 0) if both_have_gradients else (1 - step % 2, step % 2, 0))
            optimizers[step % 2].step()
    return script.sliced


@pytest.mark.parametrize(("both_have_gradients", "sliced"), [(True, "......"), (False, "..ssss")])
def test_optimizers_that_take_turns_get_slices_only_if_no_gradient_is_dropped(own_ranks, both_have_gradients, sliced):
    assert own_ranks.run(take_turns, 2, (both_have_gradients,)) == [sliced] * 2


def test_large_norms_stay_whole_however_often_they_come(own_ranks):
    heavy = dict.fromkeys((1, 3, 5, 6), (4, 4, 4))
    assert own_ranks.run(with_factors, 2, (heavy, False)) == ["..s.s..s"] * 2
