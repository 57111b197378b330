"""The preset of `cpd` averages 2-bit gradients while the learning rate is too high for the weights."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable
from functools import partial
from itertools import groupby
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.optim import SGD, AdamW, Muon, RMSprop
from torch.optim.lr_scheduler import LambdaLR

from decent_opt import Decentralized, decentralize
from decent_opt.communication import connect
from decent_opt.integrations.ddp import GossipState, gossip_hook, host_groups
from decent_opt.local_steps.state.param_groups import set_observed
from decent_opt.monitoring.report import RunReport
from decent_opt.testing import RankPool, run_ranks, seeded

WIDTH = 128  # The weights have an RMS of 0.05, so the limit is a rate of 1.5e-4.
HIGH = 3e-3
LOW = 2e-5


def network() -> nn.Module:
    with seeded(0):
        return nn.Sequential(nn.Linear(WIDTH, WIDTH, bias=False), nn.Tanh(), nn.Linear(WIDTH, WIDTH, bias=False))


def loss_of(model: nn.Module, seed: int, size: int = 8) -> Tensor:
    x = torch.randn(size, WIDTH, generator=torch.Generator().manual_seed(seed))
    return (model(x) - x.roll(1, 1)).square().mean()


def start(make: Callable[..., Any] = AdamW, lr: float = HIGH, **options: Any) -> tuple[nn.Module, Decentralized]:
    model = network()
    options = {"algorithm": "cpd", "transport": connect()} | options
    return model, decentralize(model, make(model.parameters(), lr=lr), **options)


def train(
    rank: int, model: nn.Module, optimizer: Any, steps: range, rate: Callable[[int], float] | None = None
) -> None:
    for step in steps:
        if rate is not None:
            optimizer.param_groups[0]["lr"] = rate(step)
        optimizer.zero_grad()
        loss_of(model, 100 * step + rank).backward()
        optimizer.step()


def phases(optimizer: Any) -> list[tuple[str, int]]:
    """Return each run of exchanges of one kind, with the step in which it begins."""
    optimizer.rounds.finish_round()
    runs = groupby(optimizer.monitor.records, lambda record: record.kind)
    # A round is recorded when it ends, one step after it has begun.
    return [(kind, next(records).step - (kind == "gossip")) for kind, records in runs]


def weights(model: nn.Module) -> list[float]:
    return torch.cat([getattr(p, "_local_tensor", p).detach().flatten() for p in model.parameters()]).tolist()


def from_scratch(rank: int, make: Callable[..., Any], lr: float, options: dict[str, Any]) -> tuple[Any, ...]:
    model, optimizer = start(make, lr, **options)
    before = loss_of(model, -1, 256).item()
    train(rank, model, optimizer, range(20))
    sent = optimizer.monitor.totals["gradient"].bytes_sent
    return before - loss_of(model, -1, 256).item(), weights(model), 8 * sent / 20 / (2 * WIDTH**2)


@pytest.mark.parametrize(("make", "lr"), [(AdamW, HIGH), (partial(AdamW, fused=True), 1e-3), (RMSprop, 3e-4)], ids=str)
def test_a_high_rate_learns_as_with_exact_gradients_at_2_bits(make: Callable[..., Any], lr: float) -> None:
    found = run_ranks(from_scratch, 4, "loopback", (make, lr, {}))
    exact = run_ranks(from_scratch, 4, "loopback", (make, lr, {"warmup_steps": 20}))
    assert all(other[1] == found[0][1] for other in found)
    assert found[0][0] > 0.85 * exact[0][0]  # The quantizer adds noise to gradients that are mostly noise.
    assert 2 < found[0][2] / (2 * 3 / 4) < 2.5  # Each worker sends 2 (n - 1) / n messages, with their scales.


def test_muon_gets_4_bits_at_a_high_rate() -> None:
    found = run_ranks(from_scratch, 2, "loopback", (Muon, 0.02, {}))
    assert found[0][1] == found[1][1]
    assert 4 < found[0][2] < 4.5  # with the scales


def exchanges(rank: int, make: Callable[..., Any], lr: float, options: dict[str, Any]) -> list[tuple[str, int]]:
    model, optimizer = start(make, lr, **options)
    train(rank, model, optimizer, range(10))
    return phases(optimizer)


@pytest.mark.parametrize(
    ("make", "lr", "options"),
    [
        (AdamW, LOW, {}),
        (Muon, 2e-4, {}),  # as long as Adam's steps at 9e-5
        (SGD, 0.1, {}),
        (AdamW, HIGH, {"period": 4}),
        (AdamW, HIGH, {"period": "auto"}),
        (AdamW, HIGH, {"algorithm": "onebit"}),
    ],
    ids=str,
)
def test_runs_that_take_local_steps(make: Callable[..., Any], lr: float, options: dict[str, Any]) -> None:
    assert run_ranks(exchanges, 2, "loopback", (make, lr, options)) == [[("gossip", 1)]] * 2


class SignDescent(torch.optim.Optimizer):
    def __init__(self, parameters: Any, lr: float) -> None:
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for group in self.param_groups:
            for parameter in group["params"]:
                parameter.sub_(parameter.grad.sign(), alpha=group["lr"])


def test_an_unknown_optimizer_takes_local_steps_only_with_a_period(monkeypatch: pytest.MonkeyPatch) -> None:
    lines: list[str] = []
    monkeypatch.setattr(RunReport, "note", lambda _, line: lines.append(line))
    assert run_ranks(exchanges, 2, "loopback", (SignDescent, LOW, {})) == [[("gradient", 1)]] * 2
    assert "the update rule of SignDescent is unknown" in lines[0]
    assert run_ranks(exchanges, 2, "loopback", (SignDescent, LOW, {"period": "auto"})) == [[("gossip", 1)]] * 2


def beside_frozen_weights(rank: int, is_adapter: bool) -> list[tuple[str, int]]:
    with seeded(0):
        inner = 2 if is_adapter else WIDTH
        frozen = nn.Linear(WIDTH, WIDTH, bias=False).requires_grad_(False)
        model = nn.Sequential(frozen, nn.Linear(WIDTH, inner, bias=False), nn.Linear(inner, WIDTH, bias=False))
    nn.init.constant_(frozen.weight, 1.0)
    optimizer = decentralize(model, AdamW(model[1:].parameters(), 1.5e-3), algorithm="cpd", transport=connect())
    train(rank, model, optimizer, range(2))
    return phases(optimizer)


@pytest.mark.parametrize(("is_adapter", "kind"), [(True, "gossip"), (False, "gradient")])
def test_frozen_weights_count_only_for_their_adapters(is_adapter: bool, kind: str) -> None:
    assert run_ranks(beside_frozen_weights, 2, "loopback", (is_adapter,)) == [[(kind, 1)]] * 2


def with_scheduler(rank: int) -> list[tuple[str, int]]:
    model, optimizer = start()
    LambdaLR(optimizer, lambda step: step / 1000)
    train(rank, model, optimizer, range(2))
    return phases(optimizer)


def test_a_schedulers_peak_counts_from_the_first_step() -> None:
    assert run_ranks(with_scheduler, 2, "loopback") == [[("gradient", 1)]] * 2


def up_and_down(rank: int, make: Callable[..., Any]) -> tuple[list[tuple[str, int]], list[float], list[float]]:
    model, optimizer = start(make)
    train(rank, model, optimizer, range(16), lambda step: LOW if step < 4 else HIGH)
    averaged = weights(model)
    train(rank, model, optimizer, range(16, 20), lambda _: LOW)
    return phases(optimizer), averaged, weights(model)


@pytest.mark.parametrize("make", [AdamW, Muon, RMSprop, torch.optim.Adafactor], ids=str)
def test_a_rate_that_rises_and_falls_switches_twice(make: Callable[..., Any], monkeypatch: pytest.MonkeyPatch) -> None:
    lines: list[str] = []
    monkeypatch.setattr(RunReport, "note", lambda _, line: lines.append(line.split(",")[0].split("\n")[0]))
    monkeypatch.setitem(globals(), "HIGH", 0.01)  # Adafactor's rate is relative to the weights.
    first, second, _ = run_ranks(up_and_down, 3, "loopback", (make,))
    assert first[0] == second[0] == [("gossip", 1), ("gradient", 9), ("gossip", 17)]
    assert first[1] == second[1]
    assert first[2] != second[2]
    assert {"averaging 2-bit gradients from step 9", "taking local steps from step 17"} <= set(lines)


def interrupted(rank: int, how: str) -> tuple[list[tuple[str, int]], list[float]]:
    model, optimizer = start()
    train(rank, model, optimizer, range(5))
    if how == "edited":
        optimizer.param_groups[0]["period"] = 2
    elif how != "never":
        if how == "earlier release":
            set_observed(optimizer, "rate", None)
        saved = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
        model, optimizer = start(**{"period": 2} if how == "with a period" else {})
        model.load_state_dict(saved[0])
        optimizer.load_state_dict(saved[1])
    optimizer.monitor.records.clear()
    train(rank, model, optimizer, range(5, 10))
    return phases(optimizer), weights(model)


def test_resume_is_bit_exact() -> None:
    assert run_ranks(interrupted, 2, "loopback", ("loaded",)) == run_ranks(interrupted, 2, "loopback", ("never",))


@pytest.mark.parametrize("how", ["edited", "with a period", "earlier release"])
def test_a_run_continues_with_local_steps(how: str) -> None:
    assert [found for found, _ in run_ranks(interrupted, 2, "loopback", (how,))] == [[("gossip", 6)]] * 2


def disturbed(rank: int, how: str) -> list[float]:
    model, optimizer = start()
    scaler = torch.amp.GradScaler("cpu", enabled=how == "overflow")
    with optimizer.join():
        for step in range(3 if (how, rank) == ("uneven data", 1) else 6):
            is_disturbed = (rank, step) == (1, 2)
            optimizer.zero_grad()
            factor = math.inf if is_disturbed and how in ("overflow", "not finite") else 1.0
            scaler.scale(factor * loss_of(model, 100 * step + rank)).backward()
            if is_disturbed and how == "skipped":
                optimizer.skip_step()
            else:
                scaler.step(optimizer)
            scaler.update()
    return weights(model)


@pytest.mark.parametrize("how", ["overflow", "not finite", "skipped", "uneven data"])
def test_replicas_stay_equal_if_one_worker_has_no_gradient(how: str) -> None:
    first, second = run_ranks(disturbed, 2, "loopback", (how,))
    assert first == second
    assert all(map(math.isfinite, first))


def with_uneven_data(rank: int, how: str) -> list[float]:
    model, optimizer = start()
    scheduler = LambdaLR(optimizer, lambda step: 1 - step / 10 if how == "scheduler" else 1)

    def closure(step: int) -> Tensor:
        optimizer.zero_grad()
        loss = loss_of(model, 100 * step + rank)
        loss.backward()
        return loss

    with optimizer.join():
        for step in range(3 if rank else 6):
            if how == "closure":
                optimizer.step(partial(closure, step))
            else:
                closure(step)
                optimizer.step()
            scheduler.step()
    return weights(model)


@pytest.mark.parametrize("how", ["closure", "scheduler"])
def test_a_worker_without_batches_takes_the_others_steps(how: str) -> None:
    first, second = run_ranks(with_uneven_data, 2, "loopback", (how,))
    assert first == second


def skipping_an_overflow(rank: int) -> tuple[list[float], int]:
    model, optimizer = start()
    scaler = torch.amp.GradScaler("cpu")
    for step in range(4):
        optimizer.zero_grad()
        if (rank, step) == (1, 2):
            optimizer.skip_step()
            continue
        scaler.scale((math.inf if step == 2 else 1.0) * loss_of(model, 100 * step + rank)).backward()
        scaler.step(optimizer)
        scaler.update()
    return weights(model), int(optimizer.state[next(model.parameters())]["step"])


def test_a_worker_that_skips_a_step_learns_of_an_overflow() -> None:
    first, second = run_ranks(skipping_an_overflow, 2, "loopback")
    assert first == second
    assert first[1] == 3


def without_its_sparse_gradient(rank: int) -> list[float]:
    with seeded(0):
        model = nn.Embedding(6, 4, sparse=True)
    base = torch.optim.SparseAdam(model.parameters(), 0.1)
    optimizer = decentralize(model, base, algorithm="cpd", transport=connect())
    for step in range(3):
        optimizer.zero_grad()
        model(torch.tensor([step + rank])).sum().backward()
        optimizer.skip_step() if (rank, step) == (1, 1) else optimizer.step()
    return weights(model)


def test_a_worker_may_lack_a_sparse_gradient() -> None:
    first, second = run_ranks(without_its_sparse_gradient, 2, "loopback")
    assert first == second


def with_sparse_gradients(rank: int) -> list[float]:
    with seeded(0):
        model = nn.Embedding(6, 4, sparse=True)
    optimizer = decentralize(
        model, torch.optim.SparseAdam(model.parameters(), 0.1), algorithm="cpd", transport=connect()
    )
    model(torch.tensor([rank])).sum().backward()
    optimizer.step()
    return weights(model)


def test_sparse_gradients_are_averaged_too() -> None:
    first, second = run_ranks(with_sparse_gradients, 2, "loopback")
    assert first == second


def with_engine(rank: int, engine: str) -> tuple[list[tuple[str, int]], list[float], int]:
    model = network()
    if engine == "FSDP2":
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
        stepped = owner = decentralize(fully_shard(model, mesh=mesh), AdamW(model.parameters()), algorithm="cpd")
    elif engine == "hook":
        model = DistributedDataParallel(model)
        stepped = AdamW(model.parameters())
        owner = GossipState(stepped, ddp=model)
        model.register_comm_hook(owner, gossip_hook)
    else:
        hosts = host_groups(2)
        model = DistributedDataParallel(model, process_group=hosts.intra_node)
        options = {"algorithm": "cpd", "hosts": hosts, "shard_state": engine == "shard_state"}
        stepped = owner = decentralize(model, AdamW(model.parameters()), **options)
    train(rank, model, stepped, range(12), lambda step: LOW if step < 4 else HIGH)
    found = phases(owner), weights(model), owner.monitor.totals["gradient"].bytes_sent
    owner.rounds.close()
    return found


@pytest.mark.parametrize("engine", ["hook", "hosts", "shard_state", "FSDP2"])
def test_every_layout_sends_one_model_at_2_bits(ranks: RankPool, engine: str) -> None:
    found = ranks.run(with_engine, 2 if engine == "hook" else 4, (engine,))
    first_host, second_host = found[: len(found) // 2], found[len(found) // 2 :]
    assert [one[0] for one in found] == [[("gossip", 1), ("gradient", 9)]] * len(found)
    assert [one[1] for one in first_host] == [one[1] for one in second_host]
    assert 2 < 8 * sum(one[2] for one in first_host) / 4 / (2 * WIDTH**2) < 2.5
