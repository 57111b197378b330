"""Buffers and other tensors outside the optimizer are averaged only if training changes them."""

from __future__ import annotations

import copy
import logging
import pickle
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from decent_opt import ConfigError, Decentralized
from decent_opt.testing import run_ranks, seeded

ROUNDS: list[dict[str, Any]] = [
    {"algorithm": "pd"},
    {"algorithm": "cpd-paper"},
    {"algorithm": "pd", "overlap_steps": 1},
]


def steps(model: nn.Module, optimizer: torch.optim.Optimizer, rank: int, count: int) -> None:
    data = torch.Generator().manual_seed(rank)
    for _ in range(count):
        optimizer.zero_grad()
        model(torch.randn(8, 4, generator=data) + rank).square().mean().backward()
        optimizer.step()


class Quantised(nn.Module):
    """A codebook that follows the data, a table that never changes, and a cache that grows on rank 1."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(4, 2)
        self.register_buffer("codes", torch.zeros(2))
        self.register_buffer("bias", torch.tensor([0.0, float("-inf")]))
        self.register_buffer("cache", torch.zeros(1))
        self.register_buffer("scratch", torch.zeros(3), persistent=False)

    def forward(self, x: Tensor) -> Tensor:
        y = self.layer(x)
        with torch.no_grad():
            self.codes.lerp_(y.mean(0), 0.5)
            self.scratch.fill_(float(x.mean()))
            if x.mean() > 0.5:
                self.cache = torch.cat([self.cache, y[0, :1]])
        return torch.softmax(y + self.bias, -1) + self.codes.detach()


def of_buffers(rank: int, options: dict[str, Any]) -> tuple[list[Tensor], Tensor, int, Tensor, bool]:
    with seeded(0):
        model = Quantised()
    optimizer = Decentralized(torch.optim.SGD(model.parameters(), lr=0.1), model=model, period=2, **options)
    steps(model, optimizer, rank, 6)
    with optimizer.averaged():
        inside = model.codes.clone()
    own = model.codes.clone()
    optimizer.consensus_()
    finite = all(bool(p.isfinite().all()) for p in model.parameters())
    return [own, inside, model.codes], model.bias, len(model.cache), model.scratch, finite


@pytest.mark.parametrize("options", ROUNDS)
def test_codebooks_are_averaged_and_constants_left_alone(
    options: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.WARNING, "decent_opt"):
        first, second = run_ranks(of_buffers, 2, "loopback", (options,))
    mean = (first[0][0] + second[0][0]) / 2
    for codes, bias, _, _, finite in (first, second):
        assert finite
        assert torch.equal(bias, torch.tensor([0.0, float("-inf")]))
        torch.testing.assert_close(codes[1], mean)
        torch.testing.assert_close(codes[2], mean)
    assert (first[2], second[2]) == (1, 7)  # of different length, so each keeps its own
    assert not torch.equal(first[3], second[3])  # not saved with the model, so nobody's business
    assert sum("buffer cache" in record.getMessage() for record in caplog.records) == 1


def with_a_value_that_is_not_finite(rank: int) -> Tensor:
    model = nn.Sequential(nn.Linear(4, 2), nn.BatchNorm1d(2))
    optimizer = Decentralized(
        torch.optim.SGD(model.parameters(), lr=0.1), model=model, algorithm="pd", period=2, topology="complete"
    )
    steps(model, optimizer, rank, 3)
    if rank == 1:
        model[1].running_var[0] = torch.nan
    with torch.no_grad():
        model[1].running_mean.fill_(rank)
    steps(model.eval(), optimizer, rank, 1)
    return torch.stack([model[1].running_mean, model[1].running_var])


def test_nonfinite_buffer_is_restored_and_harms_no_other() -> None:
    results = run_ranks(with_a_value_that_is_not_finite, 3, "loopback")
    assert torch.equal(results[0], results[1])
    torch.testing.assert_close(results[0][0], torch.ones(2))
    assert bool(results[0].isfinite().all())


def momentum_encoder(rank: int, options: dict[str, Any]) -> tuple[Tensor, Tensor]:
    """As in MoCo: the key encoder follows the query encoder, and is in no optimizer."""
    with seeded(0):
        model = nn.ModuleDict({"query": nn.Linear(4, 2), "key": nn.Linear(4, 2)})
    optimizer = Decentralized(torch.optim.SGD(model["query"].parameters(), lr=0.1), model=model, period=4, **options)
    for _ in range(6):
        steps(model["query"], optimizer, rank, 1)
        for key, query in zip(model["key"].parameters(), model["query"].parameters(), strict=True):
            key.data = key.data * 0.9 + query.data * 0.1
    own = model["key"].weight.detach().clone()
    optimizer.consensus_()
    return own, model["key"].weight.detach()


@pytest.mark.parametrize("options", ROUNDS)
def test_tensors_tracking_parameters_are_averaged(options: dict[str, Any]) -> None:
    results = run_ranks(momentum_encoder, 2, "loopback", (options,))
    mean = (results[0][0] + results[1][0]) / 2
    assert not torch.equal(results[0][0], results[1][0])
    for _, after in results:
        torch.testing.assert_close(after, mean)


def by_pickle(pair: Any) -> Any:
    return pickle.loads(pickle.dumps(pair))


def copied_together(rank: int, copied: Callable[[Any], Any], later: int) -> tuple[Tensor, Tensor]:
    """The key encoder has parted before the copy, which trains on for `later` steps."""
    with seeded(0):
        model: Any = nn.ModuleDict({"query": nn.Linear(4, 2), "key": nn.Linear(4, 2), "norm": nn.BatchNorm1d(2)})
    optimizer = Decentralized(
        torch.optim.SGD(model["query"].parameters(), lr=0.1), model=model, algorithm="pd", period=9
    )
    for step in range(3 + later):
        if step == 3:
            model, optimizer = copied((model, optimizer))
        steps(nn.Sequential(model["query"], model["norm"]), optimizer, rank, 1)
        for key, query in zip(model["key"].parameters(), model["query"].parameters(), strict=True):
            key.data = key.data * 0.9 + query.data * 0.1
    if not later:
        model, optimizer = copied((model, optimizer))
    optimizer.consensus_()
    return model["key"].weight.detach(), model["norm"].running_mean


@pytest.mark.parametrize("later", [0, 2])
@pytest.mark.parametrize("copied", [copy.deepcopy, by_pickle])
def test_copied_optimizer_tracks_copied_model(copied: Callable[[Any], Any], later: int) -> None:
    (key, mean), (other_key, other_mean) = run_ranks(copied_together, 2, "loopback", (copied, later), timeout=30)
    assert torch.equal(key, other_key)
    assert torch.equal(mean, other_mean)


def stepped_by_another(rank: int, options: dict[str, Any]) -> tuple[Tensor, str]:
    with seeded(0):
        model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 2))
    body = Decentralized(torch.optim.SGD(model[0].parameters(), lr=0.1), model=model, **{"period": 2, **options})
    head = torch.optim.Adam(model[1].parameters(), lr=0.1)
    try:
        for step in range(4):
            head.zero_grad()
            steps(model, body, rank, 1)
            if step < 3:  # so that the last round is the last change
                head.step()
    except ConfigError as error:
        return model[1].weight.detach(), str(error)
    return model[1].weight.detach(), ""


def test_other_optimizers_parameters_are_mixed_in_blocking_rounds() -> None:
    (first, _), (second, _) = run_ranks(
        stepped_by_another, 2, "loopback", ({"algorithm": "pd", "topology": "complete"},)
    )
    assert torch.equal(first, second)


# With a round at every step the first one comes before the head has changed.
@pytest.mark.parametrize("options", [*ROUNDS[1:], {"algorithm": "cpd-paper", "period": 1}])
def test_other_optimizers_parameters_raise_in_overlapped_rounds(options: dict[str, Any]) -> None:
    for _, error in run_ranks(stepped_by_another, 2, "loopback", (options,)):
        assert "['1.weight', '1.bias']" in error
        assert "decentralize(model, [first, second])" in error


def cleared_by_another(rank: int, options: dict[str, Any]) -> str:
    """The head's optimizer leaves no gradient behind that could tell of it."""
    with seeded(0):
        model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 2))
    body = Decentralized(torch.optim.SGD(model[0].parameters(), lr=0.1), model=model, period=2, **options)
    head = torch.optim.Adam(model[1].parameters(), lr=0.1)
    data = torch.Generator().manual_seed(rank)
    try:
        for _ in range(4):
            model(torch.randn(8, 4, generator=data)).square().mean().backward()
            for optimizer in (head, body):
                optimizer.step()
                optimizer.zero_grad()
    except ConfigError as error:
        return str(error)
    return ""


@pytest.mark.parametrize("options", ROUNDS[1:])
def test_other_optimizer_is_detected_when_it_clears_gradients(options: dict[str, Any]) -> None:
    for error in run_ranks(cleared_by_another, 2, "loopback", (options,), timeout=30):
        assert "['1.weight', '1.bias']" in error


def two_with_rounds_of_their_own(rank: int) -> tuple[int, int]:
    """As for a GAN: each optimizer was wrapped by itself, so neither minds the other's parameters."""
    with seeded(0):
        model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 2))
    both = [
        Decentralized(torch.optim.SGD(part.parameters(), lr=0.1), model=model, period=2, algorithm="cpd-paper")
        for part in model
    ]
    for _ in range(4):
        steps(model, both[0], rank, 1)
        both[1].step()
    return both[0].decent_round, both[1].decent_round


def test_two_optimizers_that_were_wrapped_one_by_one() -> None:
    assert run_ranks(two_with_rounds_of_their_own, 2, "loopback") == [(2, 2)] * 2


class Queue(nn.Module):
    """A queue that rolls, and signs that flip in pairs: the same values in other places."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(4, 2)
        self.register_buffer("queue", torch.arange(8.0))
        self.register_buffer("signs", torch.ones(4))

    def forward(self, x: Tensor) -> Tensor:
        self.queue.copy_(self.queue.roll(1 + int(x.mean() > 0.5)))
        self.signs[:2] *= -1 if x.mean() > 0.5 else 1
        return self.layer(x)


def in_other_places(rank: int, buffers: str) -> list[Tensor]:
    with seeded(0):
        model = Queue()
    optimizer = Decentralized(
        torch.optim.SGD(model.parameters(), lr=0.1), model=model, algorithm="pd", period=9, buffers=buffers
    )
    steps(model, optimizer, rank, 3)
    optimizer.consensus_()
    return [model.queue, model.signs]


@pytest.mark.parametrize("buffers", ["average", "broadcast"])
def test_permuted_values_count_as_change(buffers: str) -> None:
    first, second = run_ranks(in_other_places, 2, "loopback", (buffers,))
    assert all(torch.equal(a, b) for a, b in zip(first, second, strict=True))
    if buffers == "broadcast":
        assert first[0].tolist() == torch.arange(8.0).roll(3).tolist()


def after_a_consensus(rank: int) -> Tensor:
    model = nn.Sequential(nn.Linear(4, 2), nn.BatchNorm1d(2))
    optimizer = Decentralized(
        torch.optim.SGD(model.parameters(), lr=0.1), model=model, algorithm="pd", period=1, topology="complete"
    )
    steps(model, optimizer, rank, 5)
    for _ in range(2):
        optimizer.consensus_()  # all are equal when they look the second time
    steps(model, optimizer, rank, 1)
    return model[1].running_mean


def test_changed_tensors_stay_tracked_after_consensus() -> None:
    first, second = run_ranks(after_a_consensus, 2, "loopback")
    assert torch.equal(first, second)


def frozen_in_the_optimizer(rank: int) -> Tensor:
    """As BYOL is often written: the optimizer holds all parameters, the teacher's among them."""
    with seeded(0):
        model = nn.ModuleDict({"student": nn.Linear(4, 2), "teacher": nn.Linear(4, 2).requires_grad_(False)})
    optimizer = Decentralized(
        torch.optim.SGD(model.parameters(), lr=0.1), model=model, algorithm="pd", period=3, topology="complete"
    )
    for _ in range(4):
        steps(model["student"], optimizer, rank, 1)
        with torch.no_grad():
            model["teacher"].weight.lerp_(model["student"].weight, 0.1)
    optimizer.consensus_()
    return model["teacher"].weight.detach()


def test_a_teacher_that_the_optimizer_holds_is_averaged_too() -> None:
    first, second = run_ranks(frozen_in_the_optimizer, 2, "loopback")
    assert torch.equal(first, second)


def views_of_a_flat_parameter(rank: int) -> int:
    layer = nn.Linear(4, 2)
    flat = nn.Parameter(torch.cat([p.detach().reshape(-1) for p in layer.parameters()]))
    for parameter, part in zip(layer.parameters(), flat.detach().split([8, 2]), strict=True):
        parameter.data = part.view(parameter.shape)
    optimizer = Decentralized(torch.optim.SGD([flat], lr=0.1), model=layer, period=1, algorithm="cpd-paper")
    for step in range(3):
        layer(torch.randn(3, 4, generator=torch.Generator().manual_seed(rank + step))).square().mean().backward()
        flat.grad = torch.cat([p.grad.reshape(-1) for p in layer.parameters() if p.grad is not None])
        optimizer.step()
    return optimizer.decent_round


def test_views_of_stepped_parameters_are_not_extra_state() -> None:
    assert run_ranks(views_of_a_flat_parameter, 2, "loopback") == [3, 3]


class Personal(nn.Module):
    """What a worker holds for itself has the size of its own data."""

    def __init__(self, rows: int) -> None:
        super().__init__()
        self.layer = nn.Linear(4, 2)
        self.register_buffer("seen", torch.zeros(rows))
        self.register_buffer("table", torch.full((2,), float(rows)))
        self.users = nn.Embedding(rows, 4)


def with_caches_of_their_own(rank: int) -> tuple[int, Tensor]:
    model = Personal(3 + rank)
    del model.users
    optimizer = Decentralized(torch.optim.SGD(model.layer.parameters(), lr=0.1), model=model, algorithm="pd", period=2)
    steps(model.layer, optimizer, rank, 2)
    optimizer.consensus_()
    return len(model.seen), model.table


def test_a_buffer_may_have_another_shape_on_each_worker(caplog: pytest.LogCaptureFixture) -> None:
    (first, table), (second, other_table) = run_ranks(with_caches_of_their_own, 2, "loopback", timeout=30)
    assert (first, second) == (3, 4)
    assert torch.equal(table, other_table)
    assert sum("buffer seen" in record.getMessage() for record in caplog.records) == 1


def with_parameters_of_their_own(rank: int) -> str:
    model = Personal(3 + rank)
    with pytest.raises(ConfigError) as error:
        Decentralized(torch.optim.SGD(model.layer.parameters(), lr=0.1), model=model, algorithm="onebit")
    return str(error.value)


def test_parameter_shape_mismatch_is_named() -> None:
    for error in run_ranks(with_parameters_of_their_own, 2, "loopback", timeout=30):
        assert "parameter users.weight must be the same on all ranks" in error
        assert "(3, 4)" in error and "(4, 4)" in error
