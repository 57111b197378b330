"""CPD-SGDM as an optimizer: resuming with messages in flight, restarts, non-finite values and overlap."""

from __future__ import annotations

import copy
import itertools
import math
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from decent_opt import CPDSGDM, PDSGDM, ConfigError, Decentralized, LocalAdamW
from decent_opt.testing import RankFailed, RankPool, run_ranks
from tests.helpers.combinations import each_once, quick
from tests.helpers.delayed import Delayed
from tests.helpers.training import INTERRUPTIONS, flat, model_of, resumes_exactly, train

OPTIONS: dict[str, Any] = {"lr": 0.05, "period": 4, "outer_momentum": 0.5}


def pulls_of(optimizer: Decentralized) -> Tensor:
    return torch.cat([entries["decent_pull"].reshape(-1).double() for entries in optimizer.state.values()])


@pytest.mark.parametrize(
    ("how", "cut_in_order"), each_once(INTERRUPTIONS, [(3, "paper"), (4, "paper"), (10, "paper"), (9, "fresh")])
)
def test_nothing_in_flight_is_lost(how: str, cut_in_order: tuple[int, str]) -> None:
    cut, order = cut_in_order
    options = OPTIONS | {"order": order}
    assert run_ranks(resumes_exactly, 3, "loopback", (CPDSGDM, options, cut, how), timeout=60) == [True] * 3


def kept(rank: int, dtype: torch.dtype, order: str) -> tuple[Tensor, Tensor, Tensor]:
    """Parameters before and after a round without local steps, and the pulls."""
    model = model_of(dtype=dtype)
    optimizer = CPDSGDM(model.parameters(), lr=0.05, period=5, order=order)
    train(model, optimizer, rank, range(14))
    for group in optimizer.param_groups:
        group["lr"] = 0.0
        group["momentum"] = 0.0
    before = flat(model)
    train(model, optimizer, rank, range(14, 15))
    optimizer.close()
    return before, flat(model), pulls_of(optimizer)


@pytest.mark.parametrize("order", ["paper", "fresh"])
def test_mixing_keeps_the_average(order: str) -> None:
    results = run_ranks(kept, 4, "loopback", (torch.float32, order))
    before, after, pulls = (torch.stack(part).double() for part in zip(*results, strict=True))
    assert (after - before).abs().max() > 1e-4, "nothing was mixed"
    assert (after.mean(0) - before.mean(0)).abs().max() < 1e-6
    assert pulls.mean(0).abs().max() < 1e-6


def restarted(rank: int, how: str) -> tuple[list[str], bool]:
    """Kinds of the rounds after a change, and whether the pulls sum to zero and the copies are the neighbours' too."""
    model = model_of()
    old: Decentralized
    if how == "from pd":
        old = PDSGDM(model.parameters(), lr=0.05, period=4)
    else:
        old = CPDSGDM(model.parameters(), lr=0.05, period=4, topology="complete" if how == "other W" else "ring")
    train(model, old, rank, range(9))
    saved = old.state_dict()
    fresh = model_of()
    new = CPDSGDM(fresh.parameters(), lr=0.05, period=4, topology="ring")
    fresh.load_state_dict(model.state_dict())
    new.load_state_dict(saved)
    train(fresh, new, rank, range(9, 20))
    new.close()
    total = pulls_of(new).reshape(1, -1).clone()
    new.rounds.transport.average_([total])
    return [r.kind for r in new.monitor.records], bool(total.abs().max() < 1e-6)


@pytest.mark.parametrize(
    ("how", "kinds"),
    [
        ("same W", ["gossip", "gossip", "gossip"]),
        ("other W", ["average", "gossip", "gossip"]),
        ("from pd", ["average", "gossip", "gossip"]),
    ],
)
def test_topology_change_resets_copies_after_exact_average(how: str, kinds: list[str]) -> None:
    for found, consistent in run_ranks(restarted, 4, "loopback", (how,)):
        assert found == kinds
        assert consistent


def poisoned(rank: int) -> tuple[bool, bool, bool]:
    model = model_of()
    optimizer = CPDSGDM(model.parameters(), lr=0.05, period=2)
    train(model, optimizer, rank, range(4))
    if rank == 0:
        next(model.parameters()).data[0, 0] = float("nan")
    train(model, optimizer, rank, range(4, 10))
    optimizer.close()
    copies = [e["decent_public_copy"].isfinite().all() for e in optimizer.state.values()]
    return bool(flat(model).isfinite().all()), all(map(bool, copies)), bool(pulls_of(optimizer).isfinite().all())


def test_nonfinite_value_stays_on_its_worker() -> None:
    assert run_ranks(poisoned, 4, "loopback") == [(True, True, True)] * 4


def different_starts(rank: int) -> str:
    model = model_of()
    with torch.no_grad():
        next(model.parameters())[0, 0] += rank
    try:
        CPDSGDM(model.parameters(), sync_init=False)
    except ConfigError as error:
        return str(error)
    return ""


def test_copies_start_identical() -> None:
    assert all(
        m.startswith("sync_init=False, start of 0 of group 0") for m in run_ranks(different_starts, 2, "loopback")
    )


def different_compressors(rank: int) -> str:
    with pytest.raises(ConfigError) as error:
        CPDSGDM(model_of().parameters(), compressor="int8" if rank else "sign")
    return str(error.value)


def test_compressor_mismatch_is_not_reported_as_gamma_mismatch() -> None:
    messages = run_ranks(different_compressors, 2, "loopback")
    assert all(m.startswith("compressor must be the same on all ranks") for m in messages)


def any_base(rank: int, kind: str, dtype: torch.dtype) -> tuple[float, float]:
    model = model_of(dtype=dtype)
    optimizer: Decentralized
    if kind == "local":
        options = {"warmup_steps": 5, "second_moment": "trend"}
        optimizer = LocalAdamW(model.parameters(), lr=0.01, period=2, algorithm="cpd-paper", **options)  # type: ignore[arg-type]
    else:
        base = torch.optim.AdamW(model.parameters(), lr=0.01)
        optimizer = Decentralized(base, algorithm="cpd-paper", compressor="sign", period=2, dense=["*1 of group 0"])
    train(model, optimizer, rank, range(60))
    distance = optimizer.consensus_distance()
    optimizer.consensus_()
    train(model, optimizer, rank, range(60, 62))
    optimizer.close()
    return distance, float(flat(model).abs().sum())


@pytest.mark.parametrize(
    ("kind", "dtype"),
    quick([("local", torch.bfloat16)], itertools.product(["adamw", "local"], [torch.float32, torch.bfloat16])),
)
def test_any_base_and_sixteen_bits(kind: str, dtype: torch.dtype) -> None:
    for distance, size in run_ranks(any_base, 4, "loopback", (kind, dtype)):
        assert 0 < distance < 0.5
        assert math.isfinite(size)


def frozen(rank: int) -> list[int]:
    """Freeze a layer and train it again; the worker's rounds and bytes."""
    model = model_of()
    optimizer = CPDSGDM(model.parameters(), lr=0.05, period=2)
    train(model, optimizer, rank, range(4))
    for p in model[0].parameters():  # type: ignore[index]
        p.requires_grad_(False)
    train(model, optimizer, rank, range(4, 8))
    for p in model[0].parameters():  # type: ignore[index]
        p.requires_grad_(True)
    train(model, optimizer, rank, range(8, 12))
    optimizer.close()
    total = pulls_of(optimizer).reshape(1, -1).clone()
    optimizer.rounds.transport.average_([total])
    assert total.abs().max() < 1e-6
    return [sum(r.bytes_sent.values()) for r in optimizer.monitor.records]


def test_freezing_keeps_the_copies_together() -> None:
    for sizes in run_ranks(frozen, 3, "loopback"):
        assert sizes[0] == sizes[1] == sizes[4] == sizes[5] > sizes[2] == sizes[3]


def exposed(rank: int, order: str, share: float) -> tuple[list[float], float, Tensor]:
    """Return the simulated seconds waited in each round, the delay (a share of a period's compute) and the model."""
    period, rounds, compute = 5, 3, 0.08
    model = model_of()
    optimizer = CPDSGDM(model.parameters(), lr=0.01, period=period, order=order, timeout=60)
    delay = share * period * compute
    delayed = Delayed(optimizer.rounds.transport, delay)
    if share:
        optimizer.rounds.algorithm.gossip.transport = delayed
    with delayed.clock():
        for step in range(period * (rounds + 1)):
            delayed.compute(compute)
            train(model, optimizer, rank, range(step, step + 1))
        records = [r for r in optimizer.monitor.records if r.kind == "gossip"][:rounds]
        optimizer.close()
    return [sum(r.wait_seconds.values()) for r in records], delay, flat(model)


@pytest.mark.parametrize("share", quick([0.9], [0.5, 0.9]))
def test_paper_order_overlaps_communication(ranks: RankPool, share: float) -> None:
    hidden = ranks.run(exposed, 2, ("paper", share))
    shown = ranks.run(exposed, 2, ("fresh", share))
    prompt = ranks.run(exposed, 2, ("paper", 0.0))
    for (waited, delay, x), (waited_without, _, _), (_, _, same) in zip(hidden, shown, prompt, strict=True):
        assert waited == [0.0] * 3
        assert waited_without == pytest.approx([delay] * 3)
        assert torch.equal(x, same)


def gossip_only(rank: int, gamma: float, rounds: int) -> float:
    """Pure gossip of top-10 %: no gradients."""
    x = nn.Parameter(torch.zeros(2000))
    optimizer = CPDSGDM(
        [x], lr=0.0, momentum=0.0, period=1, compressor="topk:share=0.1,block=2000", order="fresh", gamma=gamma
    )
    for step in range(rounds):
        x.grad = torch.zeros_like(x)
        if step == 1:  # the public copies begin at the first step, where all workers are equal
            x.data.copy_(torch.randn(2000, generator=torch.Generator().manual_seed(rank)))
        optimizer.step()
    optimizer.close()
    return optimizer.consensus_distance()


@pytest.mark.long
def test_guard_detects_gamma_that_is_far_too_large(caplog: pytest.LogCaptureFixture) -> None:
    run_ranks(gossip_only, 4, "loopback", (0.15, 60))
    assert not caplog.records
    run_ranks(gossip_only, 4, "loopback", (1.0, 80))  # the first rank warns in round 45, the last in 54
    messages = [record.getMessage() for record in caplog.records]
    assert messages and all("Reduce gamma (it is 1, try 0.333333)" in m for m in messages)


@pytest.mark.long
def test_guard_detects_gamma_that_is_too_large(caplog: pytest.LogCaptureFixture) -> None:
    fine = run_ranks(gossip_only, 8, "loopback", (0.15, 300), timeout=100)
    assert max(fine) < 1.0 and not caplog.records
    run_ranks(
        gossip_only, 8, "loopback", (0.4, 430), timeout=100
    )  # the first rank speaks in round 248, the last in 416
    messages = [record.getMessage() for record in caplog.records]
    assert messages and all("Reduce gamma (it is 0.4, try 0.133333)" in m for m in messages)


def gammas(rank: int) -> tuple[float, float, float]:
    made = [
        CPDSGDM(model_of().parameters(), **o).param_groups[0]["decent_gamma"]
        for o in ({}, {"gamma": 1}, {"gamma": "theory"})
    ]
    return made[0], made[1], made[2]


def test_gamma_by_the_compressor_by_number_and_by_theory() -> None:
    for default, given, theory in run_ranks(gammas, 8, "loopback"):
        assert (default, given) == (0.4, 1.0)
        assert theory == pytest.approx(0.01246, abs=6e-6)  # sign on a ring of 8


def usual_gamma(rank: int, order: str) -> float:
    gamma: float = CPDSGDM(model_of().parameters(), compressor="bf16", order=order).param_groups[0]["decent_gamma"]
    return gamma


@pytest.mark.parametrize(("order", "gamma"), [("fresh", 1.0), ("paper", 0.5)])
def test_default_gamma_is_stable_for_each_order(order: str, gamma: float) -> None:
    assert run_ranks(usual_gamma, 4, "loopback", (order,)) == [pytest.approx(gamma)] * 4


def tuned(rank: int, how: str) -> tuple[float, float, bool]:
    """gamma at the end, the default, and whether a resumed run has the same."""
    options: dict[str, Any] = {"lr": 0.05, "momentum": 0.0, "period": 1, "gamma": "auto", "compressor": how}
    model, again = model_of(), model_of()
    optimizer = CPDSGDM(model.parameters(), **options)
    train(model, optimizer, rank, range(104))
    second = CPDSGDM(again.parameters(), sync_init=True, **options)
    again.load_state_dict(model.state_dict())
    second.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    same = torch.equal(train(model, optimizer, rank, range(104, 160)), train(again, second, rank, range(104, 160)))
    assert optimizer.param_groups[0]["decent_gamma"] == second.param_groups[0]["decent_gamma"]
    optimizer.close()
    return optimizer.param_groups[0]["decent_gamma"], optimizer.rounds.algorithm.compressor.gamma, same


@pytest.mark.parametrize("how", ["sign", "topk:share=0.1,block=64"])
@pytest.mark.long
def test_gamma_tunes_itself_identically_on_all_ranks(how: str) -> None:
    results = run_ranks(tuned, 4, "loopback", (how,), timeout=60)
    assert len({gamma for gamma, _, _ in results}) == 1
    for gamma, default, same in results:
        assert gamma > default / 4
        assert same


def unfrozen(rank: int) -> tuple[list[str], float, float]:
    """A layer that is trained from step 5 on only, and has parted until the next round."""
    model = model_of()
    for p in model[0].parameters():  # type: ignore[index]
        p.requires_grad_(False)
    optimizer = CPDSGDM(model.parameters(), lr=0.05, period=4, compressor="identity", gamma=1.0, order="fresh")
    train(model, optimizer, rank, range(5))
    for p in model[0].parameters():  # type: ignore[index]
        p.requires_grad_(True)
    train(model, optimizer, rank, range(5, 12))
    for group in optimizer.param_groups:
        group.update(lr=0.0, momentum=0.0)
    train(model, optimizer, rank, range(12, 60))
    optimizer.close()
    total = pulls_of(optimizer).reshape(1, -1).clone()
    optimizer.rounds.transport.average_([total])
    kinds = [r.kind for r in optimizer.monitor.records][:4]
    return kinds, float(total.abs().max()), optimizer.consensus_distance()


def test_unfrozen_parameters_are_averaged_before_copying() -> None:
    for kinds, total, distance in run_ranks(unfrozen, 3, "loopback"):
        assert kinds == ["gossip", "average", "gossip", "gossip"]
        assert total < 1e-6
        assert distance < 1e-5  # copies that began apart would keep the workers apart for ever


def one_of_another_state(rank: int) -> list[str]:
    model, fresh = model_of(), model_of()
    optimizer = CPDSGDM(model.parameters(), lr=0.05, period=4)
    train(model, optimizer, rank, range(9))
    saved = optimizer.state_dict()
    if rank == 1:
        for entries in saved["state"].values():
            del entries["decent_public_copy"], entries["decent_pull"]
    new = CPDSGDM(fresh.parameters(), lr=0.05, period=4)
    new.load_state_dict(saved)
    train(fresh, new, rank, range(9, 20))
    new.close()
    return [r.kind for r in new.monitor.records]


def test_all_ranks_average_when_the_state_of_one_does_not_fit() -> None:
    assert run_ranks(one_of_another_state, 3, "loopback") == [["average", "gossip", "gossip"]] * 3


def drawing_as_saved(rank: int, names: list[str | None]) -> tuple[str, Tensor]:
    """Resume from a state that may not name its random generator. Return the generator in use and the pulls."""
    model = model_of()
    optimizer = CPDSGDM(model.parameters(), lr=0.05, period=2, compressor="randk")
    train(model, optimizer, rank, range(3))
    saved = optimizer.state_dict()
    assert saved["param_groups"][0].pop("decent_draws") == "philox"
    if (name := names[rank]) is not None:
        saved["param_groups"][0]["decent_draws"] = name
    optimizer.load_state_dict(saved)
    train(model, optimizer, rank, range(3, 5))
    optimizer.close()
    return optimizer.param_groups[0]["decent_draws"], pulls_of(optimizer)


@pytest.mark.parametrize(
    ("names", "draws"), [([None, None], "mt19937"), (["philox", None], "philox"), ([None, "philox"], "mt19937")]
)
def test_random_generator_is_kept_and_same_on_all_ranks(names: list[str | None], draws: str) -> None:
    (first, z), (second, opposite) = run_ranks(drawing_as_saved, 2, "loopback", (names,))
    assert first == second == draws
    assert torch.allclose(z, -opposite, atol=1e-7) and bool(z.any())  # unless a receiver drew other elements


@pytest.mark.parametrize("compressor", ["sign", "topk:share=0.2", "bf16"])
def test_identical_data_warns(compressor: str, caplog: pytest.LogCaptureFixture) -> None:
    run_ranks(on_the_same_data, 3, "loopback", (compressor, True))
    assert len([r for r in caplog.records if "same data" in r.getMessage()]) == 3
    caplog.clear()
    run_ranks(on_the_same_data, 3, "loopback", (compressor, False))
    assert not caplog.records


def on_the_same_data(rank: int, compressor: str, same: bool) -> None:
    model = model_of()
    optimizer = CPDSGDM(model.parameters(), lr=0.05, period=2, compressor=compressor)
    train(model, optimizer, 0 if same else rank, range(6))
    optimizer.close()


def strided(rank: int, dense: bool) -> Tensor:
    """A parameter whose elements do not lie densely, or the same values where they do."""
    values = torch.randn(40, 24, generator=torch.Generator().manual_seed(0))
    room = torch.zeros(40, 48)
    x = nn.Parameter(values.clone() if dense else room[:, :24])
    x.data.copy_(values)
    optimizer = CPDSGDM([x], lr=0.05, period=3, outer_momentum=0.4)
    for step in range(30):
        x.grad = torch.randn(40, 24, generator=torch.Generator().manual_seed(100 * rank + step)) + x.detach()
        optimizer.step()
    optimizer.close()
    return x.detach().clone()


def test_scattered_parameters_are_mixed_like_dense_ones() -> None:
    for scattered, dense in zip(
        run_ranks(strided, 3, "loopback", (False,)), run_ranks(strided, 3, "loopback", (True,)), strict=True
    ):
        assert torch.allclose(scattered, dense, rtol=0, atol=1e-5)


def restarted_tuning(rank: int) -> list[str]:
    model = model_of()
    optimizer = CPDSGDM(model.parameters(), lr=0.05, period=1, gamma="auto")
    train(model, optimizer, rank, range(40))
    before = optimizer.param_groups[0]["decent_auto"]
    optimizer.consensus_()
    return [before, optimizer.param_groups[0]["decent_auto"]]


def test_an_exact_average_restarts_the_tuning_of_gamma() -> None:
    for before, after in run_ranks(restarted_tuning, 3, "loopback"):
        assert before.split(";")[2] != "inf" and after.split(";")[2] == "inf"
        assert before.split(";")[:2] == after.split(";")[:2]  # gamma and its ceiling stay


def loaded_on_rank_0(rank: int, warmup: int) -> tuple[float, Tensor]:
    """Weights that one worker alone loads after the optimizer was made."""
    model = model_of()
    optimizer = Decentralized(
        torch.optim.SGD(model.parameters(), lr=0.01), model=model, algorithm="onebit", warmup_steps=warmup, timeout=20
    )
    if rank == 0:
        with torch.no_grad():
            for parameter in model.parameters():
                parameter.add_(1.0)
    train(model, optimizer, rank, range(warmup + 10))
    return optimizer.consensus_distance(), flat(model)


@pytest.mark.parametrize("warmup", [0, 3])
def test_different_initial_weights_are_averaged_with_warning(warmup: int, caplog: pytest.LogCaptureFixture) -> None:
    (distance, _), _ = run_ranks(loaded_on_rank_0, 2, backend="loopback", args=(warmup,))
    assert distance < 0.1  # they began 3.5 apart
    assert "started with different parameters" in caplog.text


def loaded_by_rank_0_alone(rank: int) -> None:
    model = model_of()
    optimizer = Decentralized(torch.optim.SGD(model.parameters(), lr=0.01), model=model, algorithm="onebit", timeout=20)
    train(model, optimizer, rank, range(5))
    saved = copy.deepcopy(optimizer.state_dict())
    optimizer = Decentralized(torch.optim.SGD(model.parameters(), lr=0.01), model=model, algorithm="onebit", timeout=20)
    if rank == 0:
        optimizer.load_state_dict(saved)
    train(model, optimizer, rank, range(5))


def test_state_loaded_on_one_rank_only_raises() -> None:
    with pytest.raises(RankFailed, match="the ranks are out of step"):
        run_ranks(loaded_by_rank_0_alone, 2, backend="loopback")


def train_adapter(rank: int, has_own_data: bool) -> None:
    a, b = torch.nn.Parameter(torch.ones(8, 64)), torch.nn.Parameter(torch.zeros(64, 8))
    optimizer = Decentralized(torch.optim.AdamW([a, b]), algorithm="cpd", period=8, report=False)
    generator = torch.Generator().manual_seed(rank if has_own_data else 0)
    for _ in range(4):
        optimizer.zero_grad()
        (b @ a * torch.randn(64, 64, generator=generator)).sum().backward()
        optimizer.step()
    optimizer.close()


@pytest.mark.parametrize(("has_own_data", "warnings"), [(True, 0), (False, 2)])
def test_a_first_fragment_without_gradients_is_no_sign_of_equal_data(caplog, has_own_data, warnings):
    run_ranks(train_adapter, 2, "loopback", (has_own_data,))
    assert sum("same data" in record.getMessage() for record in caplog.records) == warnings
