"""Weights that a program sets between two steps restart the global model; small edits remain ordinary updates."""

from __future__ import annotations

import copy
import threading
from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from decent_opt import Decentralized
from decent_opt.algorithms.onebit import weight_jumps
from decent_opt.algorithms.onebit.exchange import OneBitExchange
from decent_opt.communication.hosts import host_groups
from decent_opt.config.presets import ONEBIT_ADAM, ONEBIT_SGD
from decent_opt.integrations.ddp import decentralize
from decent_opt.native.cpu import available
from decent_opt.state.optimizer_state import COPY
from decent_opt.testing import RankPool, run_ranks
from tests.helpers.combinations import quick

LR, AT, STEPS = 1e-3, 8, 13
NEAR = 0.03  # a few steps of a few learning rates each; a jump is of size 1
Edit = Callable[[int, int, list[Tensor]], None]


def drawn(seed: int, shape: tuple[int, ...] = (40, 50)) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


NEW = drawn(1000)


def make(dtype: torch.dtype = torch.float32, sgd: bool = False, **options: Any) -> tuple[list[Tensor], Decentralized]:
    parameters = [nn.Parameter(drawn(seed).to(dtype)) for seed in (1001, 1002)]
    base = torch.optim.SGD(parameters, LR / 10, momentum=0.9) if sgd else torch.optim.AdamW(parameters, LR)
    preset = ONEBIT_SGD if sgd else ONEBIT_ADAM
    return parameters, Decentralized(base, **{**preset, "waiting_rounds": 2, **options})


def step_(rank: int, step: int, parameters: list[Tensor], optimizer: Decentralized) -> None:
    for p, gradient in zip(parameters, drawn(10 * step + rank, (2, 40, 50)), strict=True):
        p.grad = gradient.to(p.dtype)
    optimizer.step()


def restarts(optimizer: Decentralized) -> int:
    return sum(record.kind == "average" for record in optimizer.monitor.records)


def train(rank: int, edit: Edit, options: dict[str, Any]) -> tuple[Tensor, Tensor, int]:
    """Return the parameters, the global model and the number of restarts."""
    parameters, optimizer = make(**options)
    for step in range(STEPS):
        step_(rank, step, parameters, optimizer)
        optimizer.before_change()
        with torch.no_grad():
            edit(rank, step, parameters)
    optimizer.close()
    copies = torch.stack([optimizer.state[p][COPY] for p in parameters])
    return torch.stack(parameters).detach().float(), copies, restarts(optimizer)


def once(change: Callable[[Tensor], object], only: int | None = None) -> Edit:
    def edit(rank: int, step: int, parameters: list[Tensor]) -> None:
        if step == AT and only in (None, rank):
            change(parameters[0])

    return edit


def load(p: Tensor) -> None:
    p.data.copy_(NEW)


MERGED = drawn(1, (40, 2)) @ drawn(2, (2, 50)) / 10
SOME_ROWS = torch.cat([NEW[:2], drawn(1001)[2:]])
JUMPS: dict[str, tuple[Edit, Tensor, dict[str, Any]]] = {
    "through .data": (once(load), NEW, {}),
    "new storage": (once(lambda p: setattr(p, "data", NEW.clone())), NEW, {}),
    "merged adapter": (once(lambda p: p.add_(MERGED)), drawn(1001) + MERGED, {}),
    "two rows": (once(lambda p: p[:2].copy_(NEW[:2])), SOME_ROWS, {}),
    "one rank": (once(load, only=1), NEW, {}),
    "one rank, 16 bits": (once(load, only=1), NEW, {"dtype": torch.bfloat16}),
    "blocking": (once(load), NEW, {"waiting_rounds": 64}),
    "SGD": (once(load), NEW, {"sgd": True}),
    "parts": (once(load), NEW, {"period": 2, "parts": 2}),
    "reducers' momentum": (once(load), NEW, {"outer_rate": 1.3, "owner_momentum": 0.4, "momentum_pull": 0.0}),
    "outer momentum": (once(load), NEW, {"outer_momentum": 0.2}),
}


@pytest.mark.parametrize(
    ("name", "workers"),
    quick(
        [
            ("through .data", 2),
            ("through .data", 3),
            ("new storage", 3),
            ("merged adapter", 3),
            ("two rows", 3),
            ("one rank", 3),
            ("blocking", 3),
            ("SGD", 3),
            ("parts", 3),
            ("reducers' momentum", 3),
            ("outer momentum", 3),
        ],
        [("through .data", 2), *((name, 3) for name in JUMPS)],
    ),
)
def test_a_jump_restarts_the_global_model_once(name: str, workers: int) -> None:
    edit, expected, options = JUMPS[name]
    found = run_ranks(train, workers, "loopback", (edit, options), timeout=60)
    tolerance = 2 * NEAR if "dtype" in options else NEAR  # bfloat16 rounds by up to 0.016 here
    for x, global_model, count in found:
        assert count == 1
        assert torch.equal(global_model, found[0][1])
        for values in (x, global_model):
            torch.testing.assert_close(values, torch.stack([expected, drawn(1002)]), rtol=0, atol=tolerance)


def swap_and_back(p: Tensor) -> None:
    own = p.clone()
    p.copy_(NEW)
    p.copy_(own)


@pytest.mark.parametrize(
    ("change", "at_most"),
    [
        (swap_and_back, 0),
        (lambda p: p.add_(MERGED).sub_(MERGED), 0),
        (lambda p: p.lerp_(NEW, 0.1).lerp_(NEW, 1 - 1 / 0.9), 0),  # eval() and train() of Schedule-Free optimizers
        (lambda p: p.masked_fill_(NEW > 0, 0), 1),  # the first projection is a jump
        (lambda p: p.clamp_(-0.1, 0.1), 1),
        (lambda p: p.div_(p.norm(dim=1, keepdim=True)), 1),
    ],
    ids=["swap", "merge", "interpolate", "mask", "clamp", "normalize"],
)
def test_edits_after_every_step_do_not_restart(change: Callable[[Tensor], object], at_most: int) -> None:
    for _, _, count in run_ranks(train, 3, "loopback", (lambda _, __, ps: change(ps[0]), {}), timeout=60):
        assert count == at_most


def test_jumps_after_every_step_restart_a_few_times_and_warn_once(caplog: pytest.LogCaptureFixture) -> None:
    found = run_ranks(train, 3, "loopback", (lambda _, __, ps: ps[0].add_(0.1), {}), timeout=60)
    assert [count for _, _, count in found] == [weight_jumps.RESTARTS_IN_A_ROW] * 3
    assert all(torch.equal(global_model, found[0][1]) for _, global_model, _ in found)
    assert caplog.text.count("often changed outside optimizer.step()") == 1


def resumed(rank: int, at: int) -> Tensor:
    parameters, optimizer = make()
    for step in range(STEPS):
        step_(rank, step, parameters, optimizer)
        optimizer.before_change()
        if step == AT:
            load(parameters[0])
        if step == at:
            state = copy.deepcopy(optimizer.state_dict())
            values = parameters
            parameters, optimizer = make()
            optimizer.load_state_dict(state)
            for p, value in zip(parameters, values, strict=True):
                p.data.copy_(value)
    optimizer.close()
    return torch.stack(parameters).detach()


def test_a_run_that_is_saved_just_before_its_restart_resumes_bit_exactly() -> None:
    whole, other = (torch.stack(run_ranks(resumed, 3, "loopback", (at,), timeout=60)) for at in (-1, AT + 1))
    assert torch.equal(whole, other)


def test_consensus_keeps_weights_that_were_just_loaded() -> None:
    def run(rank: int) -> Tensor:
        parameters, optimizer = make()
        for step in range(AT):
            step_(rank, step, parameters, optimizer)
        optimizer.before_change()
        load(parameters[0])
        optimizer.consensus_()
        return parameters[0].detach()

    assert torch.equal(run_ranks(run, 4, "loopback", timeout=60)[0], NEW)


def swapped_while_encoding(rank: int) -> tuple[Tensor, int]:
    """Rank 0 holds other weights for exactly as long as its message thread encodes."""
    send = OneBitExchange.send
    swapped = threading.Event()

    def late(exchange: OneBitExchange, states: Any, plan: Any) -> Any:
        if rank == 0 and plan.round == AT:
            assert swapped.wait(30)
        return send(exchange, states, plan)

    parameters, optimizer = make()
    with mock.patch.object(OneBitExchange, "send", late):
        for step in range(STEPS):
            step_(rank, step, parameters, optimizer)
            if rank == 0 and step == AT:
                own = parameters[0].detach().clone()
                load(parameters[0])
                swapped.set()
                optimizer.before_change()
                parameters[0].data.copy_(own)
        optimizer.close()
    return parameters[0].detach(), restarts(optimizer)


@pytest.mark.skipif(not available(), reason="only compiled code encodes on the message thread")
def test_weights_that_are_swapped_in_for_evaluation_are_not_sent(ranks: RankPool) -> None:
    for x, count in ranks.run(swapped_while_encoding, 3):
        assert count == 0
        torch.testing.assert_close(x, drawn(1001), rtol=0, atol=NEAR)


def on_hosts(rank: int, shard_state: bool) -> Tensor:
    hosts = host_groups(2)
    model = nn.ParameterList([nn.Parameter(drawn(seed)) for seed in (1001, 1002)])
    wrapped = DistributedDataParallel(model, process_group=hosts.intra_node)
    base = torch.optim.AdamW(model.parameters(), LR)
    optimizer = decentralize(
        wrapped, base, hosts=hosts, algorithm="onebit", waiting_rounds=2, shard_state=shard_state, timeout=30
    )
    for step in range(STEPS):
        step_(rank // 2, step, list(model), optimizer)
        if step == AT and (shard_state or rank == 3):
            load(model[0])
    optimizer.close()
    return torch.stack(list(model)).detach()


@pytest.mark.parametrize("shard_state", [False, True])
def test_the_ranks_of_a_host_stay_identical(ranks: RankPool, shard_state: bool) -> None:
    """After a jump on one rank of one host; with `shard_state`, in the shard of one rank of each host."""
    found = ranks.run(on_hosts, 4, (shard_state,))
    assert torch.equal(found[0], found[1])
    assert torch.equal(found[2], found[3])
    torch.testing.assert_close(found[0], torch.stack([NEW, drawn(1002)]), rtol=0, atol=NEAR)
