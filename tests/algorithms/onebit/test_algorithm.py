"""Rounds of the 1-bit sync: all workers hold the same global model, and a saved run resumes bit-exactly."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from decent_opt import Decentralized
from decent_opt.config.presets import waiting_rounds
from decent_opt.errors import ConfigError
from decent_opt.testing import RankFailed, RankPool, run_ranks, seeded
from tests.helpers.combinations import quick

COMMON = {"algorithm": "cpd-paper", "compressor": "sign:chunk=64,gain=1.75", "topology": "common", "period": 1}
COMMON["waiting_rounds"] = 5  # most rounds of these short runs send their messages during the next step


def make(options: dict[str, Any]) -> tuple[nn.Module, Decentralized]:
    with seeded(3):
        model = nn.Sequential(nn.Linear(40, 60), nn.Tanh(), nn.Linear(60, 9))
    optimizer = Decentralized(torch.optim.AdamW(model.parameters(), lr=0.01), model=model, **{**COMMON, **options})
    return model, optimizer


def train(model: nn.Module, optimizer: Decentralized, steps: range, rank: int) -> None:
    for step in steps:
        noise = torch.Generator().manual_seed(100 * rank + step)
        for p in model.parameters():  # by element, since a product of matrices may round in two ways
            p.grad = p.detach() - 0.1 * rank + torch.randn(p.shape, generator=noise)
        optimizer.step()


def resumed(rank: int, options: dict[str, Any], save_at: int) -> tuple[list[Tensor], list[Tensor]]:
    """Parameters after 45 steps, of a run in one piece and of one that was saved and loaded."""
    whole, optimizer = make(options)
    start = copy.deepcopy(whole.state_dict())  # threads share torch's random numbers: the next one begins elsewhere
    train(whole, optimizer, range(45), rank)
    first, optimizer = make(options)
    first.load_state_dict(start)
    train(first, optimizer, range(save_at), rank)
    saved = copy.deepcopy((first.state_dict(), optimizer.state_dict()))
    second, optimizer = make(options)
    second.load_state_dict(saved[0])
    optimizer.load_state_dict(saved[1])
    train(second, optimizer, range(save_at, 45), rank)
    return [p.detach() for p in whole.parameters()], [p.detach() for p in second.parameters()]


@pytest.mark.parametrize(
    ("workers", "options", "save_at"),
    quick(
        [(3, {"period": 3}, 20)],
        [
            (3, {"averaged_moment": True}, 37),
            (2, {"averaged_moment": True}, 37),
            (3, {"period": 3}, 20),
            (3, {"compressor": "int8"}, 7),
            (3, {"compressor": "identity", "averaged_moment": True}, 20),  # it writes all of what it is given
            (3, {"averaged_moment": True, "global_every": 6}, 37),  # an exact average is a round, too
            (3, {"period": 4, "parts": 4}, 3),  # not all parts have had a turn
            (2, {"averaged_moment": True, "period": 4, "parts": 4}, 1),
            (3, {"averaged_moment": True, "period": 4, "parts": 4}, 2),
        ],
    ),
    ids=str,
)
def test_resume_bit_exact(workers: int, options: dict[str, Any], save_at: int) -> None:
    for whole, again in run_ranks(resumed, workers, "loopback", (options, save_at), timeout=60):
        assert all(torch.equal(a, b) for a, b in zip(whole, again, strict=True))


def frozen_for_a_while(rank: int, save_at: int) -> Tensor:
    model, optimizer = make({"averaged_moment": True})
    for step in range(18):
        if step == save_at:
            saved = copy.deepcopy(optimizer.state_dict())
            base = torch.optim.AdamW(model.parameters(), lr=0.01)
            weights = copy.deepcopy(model.state_dict())
            optimizer = Decentralized(base, model=model, averaged_moment=True, **COMMON)
            model.load_state_dict(weights)
            optimizer.load_state_dict(saved)
        next(model.parameters()).requires_grad_(not 6 < step < 13)
        noise = torch.Generator().manual_seed(100 * rank + step)
        for p in model.parameters():
            p.grad = torch.randn(p.shape, generator=noise) if p.requires_grad else None
        optimizer.step()
    optimizer.close()
    return nn.utils.parameters_to_vector(model.parameters()).detach()


@pytest.mark.parametrize("workers", [2, pytest.param(3, marks=pytest.mark.long)])
def test_resume_bit_exact_with_frozen_parameter(workers: int) -> None:
    whole, again = (run_ranks(frozen_for_a_while, workers, "loopback", (at,), timeout=60) for at in (-1, 10))
    assert all(map(torch.equal, whole, again))


def known_to_all(rank: int, options: dict[str, Any]) -> tuple[list[Tensor], set[str]]:
    """C after 20 steps, and what the state has between two of them."""
    model, optimizer = make(options)
    train(model, optimizer, range(20), rank)
    optimizer.rounds.algorithm.finish_round()
    entries = list(optimizer.state.values())
    return [own["decent_public_copy"] for own in entries], {key for own in entries for key in own}


@pytest.mark.parametrize("workers", [2, 3])
@pytest.mark.parametrize(
    "options", [{}, pytest.param({"compressor": "int8", "period": 2, "parts": 2}, marks=pytest.mark.long)], ids=str
)
def test_global_model_is_bit_identical(workers: int, options: dict[str, Any]) -> None:
    (first, keys), *others = run_ranks(known_to_all, workers, "loopback", (options,), timeout=60)
    assert "decent_pull" not in keys  # 4 bytes a parameter; messages say as much
    for copies, _ in others:
        assert all(torch.equal(a, b) for a, b in zip(first, copies, strict=True))


def everybody(rank: int) -> tuple[float, float]:
    model, optimizer = make({"averaged_moment": True})
    train(model, optimizer, range(60), rank)
    apart = optimizer.consensus_distance()
    optimizer.consensus_()
    return apart, sum(float(p.detach().sum()) for p in model.parameters())


@pytest.mark.long
def test_workers_stay_near_each_other_and_agree_in_the_end() -> None:
    found = run_ranks(everybody, 5, "loopback", timeout=60)
    assert len({total for _, total in found}) == 1
    # A worker's last step, and what signs have left over: no more than two steps of 0.01 * sqrt(3009 parameters).
    assert found[0][0] < 1.1


def test_gamma_is_rejected() -> None:
    with pytest.raises(RankFailed, match=r'gamma must be None or 1 with topology="common", got 0\.4') as caught:
        run_ranks(make_alone, 2, "loopback", timeout=30)
    assert ConfigError.__name__ in str(caught.value)


def make_alone(rank: int) -> None:
    make({"gamma": 0.4})


def summed(rank: int, options: dict[str, Any]) -> list[Tensor]:
    """What the workers have in common after steps of SGD, inside `averaged`, after it and in the end; and their sum."""
    x, total = nn.Parameter(torch.zeros(500)), torch.zeros(500)
    optimizer = Decentralized(torch.optim.SGD([x], lr=0.1), **{**COMMON, **options})
    for step in range(9):
        drawn = [torch.randn(500, generator=torch.Generator().manual_seed(10 * step + k)) for k in range(3)]
        x.grad = drawn[rank]
        total -= 0.1 * torch.stack(drawn).mean(0)
        optimizer.step()
    with optimizer.averaged():
        shown = x.detach().clone()
    optimizer.consensus_()
    return [shown, x.detach(), total]


@pytest.mark.parametrize("options", [{}, {"period": 2}, {"period": 3, "parts": 3}, {"order": "fresh"}], ids=str)
def test_the_average_has_every_step_of_every_worker(options: dict[str, Any]) -> None:
    for shown, taken, total in run_ranks(summed, 3, "loopback", (options,), timeout=60):
        torch.testing.assert_close(shown, total, atol=1e-5, rtol=0)
        torch.testing.assert_close(taken, total, atol=1e-5, rtol=0)


def grown(rank: int) -> Tensor:
    """Train with the preset while an embedding table and its moments gain rows."""
    table = nn.Parameter(torch.zeros(100, 8))
    optimizer = Decentralized(torch.optim.Adam([table], lr=0.05), algorithm="onebit", waiting_rounds=5)
    for step in range(80):
        if step == 20:
            new, entries = nn.Parameter(torch.cat([table.detach(), torch.zeros(50, 8)])), optimizer.state.pop(table)
            for key in ("exp_avg", "exp_avg_sq"):
                entries[key] = torch.cat([entries[key], torch.zeros(50, 8)])
            optimizer.state[new] = entries
            optimizer.param_groups[0]["params"][0] = table = new
        table.grad = table.detach() - 1 - rank  # both are pulled to 1.5
        optimizer.step()
    optimizer.consensus_()
    return table.detach()


def test_a_table_may_get_more_rows() -> None:
    one, two = run_ranks(grown, 2, "loopback", timeout=60)
    assert torch.equal(one, two)
    assert float((one - 1.5).abs().max()) < 0.3


def scheduled(rank: int, early: bool) -> Tensor:
    """The learning rate changes right after a step, while its messages are being written, or when they are there."""
    model, optimizer = make({"averaged_moment": True})
    for step in range(30):
        train(model, optimizer, range(step, step + 1), rank)
        if not early:
            optimizer.state_dict()  # waits for the round
        for group in optimizer.param_groups:
            group["lr"] = 0.01 if step % 2 else 0.001
    optimizer.consensus_()
    optimizer.close()
    return torch.cat([p.detach().flatten() for p in model.parameters()])


def test_scheduler_does_not_affect_previous_round(ranks: RankPool) -> None:
    early, late = ranks.run(scheduled, 2, (True,)), ranks.run(scheduled, 2, (False,))
    assert torch.equal(early[0], late[0])


def first_hidden_round(rank: int, options: dict[str, Any]) -> int:
    x = nn.Parameter(torch.zeros(20))
    optimizer, x.grad = (
        Decentralized(torch.optim.Adam([x]), algorithm="onebit", **options),
        torch.full((20,), 1.0 - rank),
    )
    optimizer.step()
    while optimizer.rounds.algorithm.messages.in_flight is None:
        optimizer.step()
    optimizer.close()
    return optimizer.decent_round - 1


@pytest.mark.parametrize(
    ("workers", "options", "expected"),
    [
        pytest.param(2, {}, 64, marks=pytest.mark.long),
        pytest.param(9, {}, 81, marks=pytest.mark.long),
        (9, {"waiting_rounds": 3}, 3),
    ],
    ids=str,
)
def test_first_rounds_block(workers: int, options: dict[str, Any], expected: int) -> None:
    assert run_ranks(first_hidden_round, workers, "loopback", (options,), timeout=100) == [expected] * workers


def test_many_workers_with_shared_moments_block_longer() -> None:
    assert [waiting_rounds(n, pulled=True) for n in (8, 12, 16, 64)] == [64, 144, 256, 256]
    assert waiting_rounds(64, pulled=False) == 64


def test_waiting_rounds_without_global_model_warns(caplog: pytest.LogCaptureFixture) -> None:
    def begin(_: int) -> None:
        Decentralized(torch.optim.SGD([nn.Parameter(torch.zeros(3))]), algorithm="onebit", waiting_rounds=0).close()

    run_ranks(begin, 2, "loopback")
    assert [message.partition(".")[0] for message in caplog.messages] == ["waiting_rounds=0 has no effect here"]


@pytest.mark.long
def test_compiled_step_keeps_second_moment_estimate() -> None:
    """In a graph, tables for kernels would be made at every step, and their reads and writes not be seen."""
    operations = list[str]()

    def backend(module: torch.fx.GraphModule, _: object) -> Any:
        operations.extend(str(node.target) for node in module.graph.nodes)
        return module.forward

    def steps(rank: int) -> None:
        x = nn.Parameter(torch.zeros(50, dtype=torch.float64))  # which C would not take
        optimizer, x.grad = Decentralized(torch.optim.AdamW([x]), algorithm="onebit"), torch.full_like(x, rank - 0.5)
        step = optimizer.step if rank else torch.compile(optimizer.step, backend=backend)
        step(), step()
        optimizer.close()

    run_ranks(steps, 2, "loopback", timeout=120)
    torch.compiler.reset()
    assert operations and not any("clamp_max" in name for name in operations)


def after_loading_cpd(rank: int, saved_gamma: float) -> tuple[Tensor, float]:
    """Train with bfloat16 parameters, for which no fused kernel runs, from a CPD-SGDM state with this gamma."""
    x = torch.nn.Parameter(torch.ones(64, dtype=torch.bfloat16))
    noise = torch.Generator().manual_seed(rank)

    def train(optimizer: Decentralized) -> None:
        for _ in range(4):
            x.grad = torch.randn(64, generator=noise).bfloat16()
            optimizer.step()

    options: dict[str, Any] = {"algorithm": "cpd-paper", "period": 1}
    first = Decentralized(torch.optim.SGD([x], lr=0.1), **options)
    train(first)
    state = first.state_dict()
    state["param_groups"][0]["decent_gamma"] = saved_gamma
    second = Decentralized(torch.optim.SGD([x], lr=0.1), topology="common", **options)
    second.load_state_dict(state)
    train(second)
    return x.detach(), second.param_groups[0]["decent_gamma"]


def test_the_gamma_of_a_loaded_cpd_state_has_no_effect() -> None:
    damped, undamped = (run_ranks(after_loading_cpd, 3, "loopback", (gamma,), timeout=60) for gamma in (0.1, 1.0))
    for (x, gamma), (expected, _) in zip(damped, undamped, strict=True):
        assert torch.equal(x, expected)
        assert gamma == 1.0
