"""What becomes of each buffer in the consensus model: the workers' average, or rank 0's value."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.ao.quantization import FakeQuantize, MovingAverageMinMaxObserver
from torch.nn.utils import parametrizations, prune

from decent_opt import Decentralized
from decent_opt.communication import connect
from decent_opt.communication.loopback import LoopbackTransport, LoopbackWorld
from decent_opt.config import DecentConfig
from decent_opt.errors import ConfigError
from decent_opt.exchange.quantized_mean import QuantizedMean
from decent_opt.local_steps.worker import Worker
from decent_opt.monitoring import Monitor
from decent_opt.testing import run_ranks, seeded


class Keys(nn.Module):
    """A queue of normalised keys, the place of the next one, and a slow mean of all."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("queue", torch.nn.functional.normalize(torch.randn(4, 6), dim=0))
        self.register_buffer("place", torch.zeros(1, dtype=torch.long))
        self.register_buffer("seen", torch.zeros(()))
        self.register_buffer("mean", torch.zeros(4))

    def forward(self, x: Tensor) -> Tensor:
        with torch.no_grad():
            for key in nn.functional.normalize(x, dim=1)[x[:, 0] > 0]:
                self.queue[:, self.place] = key[:, None]
                self.place.copy_((self.place + 1) % 6)
                self.seen += 1
            self.mean.lerp_(x.mean(0), 0.1)
        return x


def pruned() -> nn.Module:
    return prune.identity(nn.Linear(4, 4), "weight")


def quantised() -> nn.Module:
    return FakeQuantize(MovingAverageMinMaxObserver, quant_min=0, quant_max=255)


Make = Callable[[], nn.Module]


def reach_consensus(rank: int, make: Make, options: dict[str, Any]) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
    """The buffers of the second of two layers, before and after."""
    with seeded(0):
        model = nn.Sequential(nn.Linear(4, 4), make())
    optimizer = Decentralized(torch.optim.SGD(model.parameters(), lr=0.1), model=model, **options)
    data = torch.Generator().manual_seed(rank)
    for _ in range(5):  # the last one is no round
        optimizer.zero_grad()
        (model((1 + rank) * torch.randn(8, 4, generator=data) + rank) - rank).square().mean().backward()
        optimizer.step()
    if make is pruned:
        prune.ln_structured(model[1], "weight", amount=1 + rank, n=2, dim=0)
    own = {name: buffer.clone() for name, buffer in model[1].named_buffers()}
    optimizer.consensus_()
    return own, dict(model[1].named_buffers())


@pytest.mark.parametrize("options", [{"algorithm": "onebit"}, {"algorithm": "pd", "period": 2}], ids=str)
@pytest.mark.parametrize(
    ("make", "averaged", "of_rank_0"),
    [
        (lambda: nn.BatchNorm1d(4), ["running_mean", "running_var"], []),
        (lambda: parametrizations.spectral_norm(nn.Linear(4, 4)), [], ["_u", "_v"]),
        (lambda: nn.utils.spectral_norm(nn.Linear(4, 4)), [], ["weight_u", "weight_v"]),
        (pruned, [], ["weight_mask"]),
        (quantised, ["min_val", "max_val"], ["scale", "zero_point"]),
        (Keys, ["mean"], ["queue", "place", "seen"]),
    ],
    ids=["BatchNorm", "spectral norm", "older spectral norm", "mask", "quantiser", "queue"],
)
def test_buffers_are_averaged_or_taken_from_rank_0(
    make: Make, averaged: list[str], of_rank_0: list[str], options: dict[str, Any]
) -> None:
    results = run_ranks(reach_consensus, 3, "loopback", (make, options))
    own = [before for before, _ in results]
    assert any(not torch.equal(own[0][name], own[1][name]) for name in own[0])
    for name in own[0]:
        values = [before[name] for before in own]
        last = name.rpartition(".")[2]
        if last not in averaged + of_rank_0:
            continue
        right = torch.stack(values).mean(0) if last in averaged else values[0]
        for _, after in results:
            torch.testing.assert_close(after[name], right)
        averaged, of_rank_0 = ([n for n in names if n != last] for names in (averaged, of_rank_0))
    assert not averaged + of_rank_0  # each was there


def test_named_rules_take_precedence_and_are_reported(caplog: pytest.LogCaptureFixture) -> None:
    rules = {"1.q*": "average", "1.mean": "broadcast", "1.seen": "local"}
    with caplog.at_level(logging.INFO, "decent_opt"):
        results = run_ranks(reach_consensus, 2, "loopback", (Keys, {"algorithm": "onebit", "buffers": rules}))
    own = [before for before, _ in results]
    for rank, (_, after) in enumerate(results):
        torch.testing.assert_close(after["queue"], (own[0]["queue"] + own[1]["queue"]) / 2)
        assert torch.equal(after["mean"], own[0]["mean"])
        assert torch.equal(after["seen"], own[rank]["seen"])
    result = [record.getMessage() for record in caplog.records if "Buffers that change in" in record.getMessage()]
    assert any("set to the workers' average: 1.queue" in line for line in result)
    assert any("set to rank 0's value:" in line and "1.mean" in line for line in result)


def two_hosts(rank: int, inside: list[LoopbackWorld], across: list[LoopbackWorld]) -> tuple[Tensor, Tensor, Tensor]:
    """Of each host the second rank alone sees a change of `late`."""
    host, place = divmod(rank, 2)
    with seeded(0):
        model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    model.register_buffer("late", torch.zeros(3))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    rounds = Worker(
        optimizer,
        DecentConfig(algorithm="pd", period=1),
        LoopbackTransport(across[place], host),
        Monitor(),
        model=model,
        intra_node=LoopbackTransport(inside[host], place),
        connect_mean=QuantizedMean,
    )
    for step in range(3):
        rounds.before_step()
        model(torch.randn(8, 4, generator=torch.Generator().manual_seed(10 * rank + step)))
        model.late += 0.3 * place * (1 + host)
        rounds.after_step()
    own = model[1].running_mean.clone()
    rounds.consensus_()
    return own, model[1].running_mean, model.late


def test_ranks_of_a_host_decide_together_what_is_mixed() -> None:
    inside, across = ([LoopbackWorld(2, timeout=10) for _ in range(2)] for _ in range(2))
    results = run_ranks(two_hosts, 4, "loopback", (inside, across), timeout=20)
    mean = torch.stack([own for own, _, _ in results]).mean(0)
    for _, running_mean, late in results:
        torch.testing.assert_close(running_mean, mean)
        assert torch.equal(late, results[0][2])


def misnamed(rank: int, sync_init: bool) -> str:
    model = nn.BatchNorm1d(2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    pattern = "*.codes" if rank else "running_*"
    with pytest.raises(ConfigError) as caught:
        Decentralized(
            optimizer,
            model=model,
            algorithm="pd",
            sync_init=sync_init,
            buffers={pattern: "local", "code": "broadcast"},
        )
    return str(caught.value)


@pytest.mark.parametrize("sync_init", [True, False])
def test_unknown_buffer_name_raises_on_all_ranks(sync_init: bool) -> None:
    for text in run_ranks(misnamed, 2, "loopback", (sync_init,)):
        assert "buffers must match a buffer name, got " in text and "The model has 'running_mean', for example" in text


def without_a_model(rank: int) -> tuple[Tensor, Tensor]:
    buffers = {"norm.running_mean": torch.zeros(2), "codes": torch.zeros(2)}
    optimizer = torch.optim.SGD([nn.Parameter(torch.zeros(2))], lr=0.1)
    config = DecentConfig(algorithm="onebit", buffers={"codes": "broadcast"})
    rounds = Worker(optimizer, config, connect(), Monitor(), buffers, connect_mean=QuantizedMean)
    buffers["norm.running_mean"] += rank
    buffers["codes"] += 0.5 + rank
    rounds.consensus_()
    return buffers["norm.running_mean"], buffers["codes"]


def test_buffers_that_are_given_have_names_too() -> None:
    for mean, codes in run_ranks(without_a_model, 2, "loopback"):
        assert mean.tolist() == codes.tolist() == [0.5, 0.5]
