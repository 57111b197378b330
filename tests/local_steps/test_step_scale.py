"""`scale_steps`: the rule against its reference, what the script sees, the optimizers that get it, and resuming."""

from __future__ import annotations

import logging
import math
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from decent_opt import Decentralized
from decent_opt.integrations.ddp import GossipState
from decent_opt.local_steps.cpd.step_size import BLOCK
from decent_opt.testing import RankPool, run_ranks
from decent_opt.topology import make_topology
from tests.helpers.combinations import each_once
from tests.helpers.rates import RecordingAdamW
from tests.helpers.training import INTERRUPTIONS, resumes_exactly
from tests.reference.compressed import CompressedSimulator
from tests.reference.step_scale import ScaledAdamW

CPD = {"algorithm": "cpd", "period": 1, "report": False}
STEPS = 16
SIZE = 200  # so few that all coordinates are sampled
NOISE = torch.randn(2, STEPS, 2, SIZE, generator=torch.Generator().manual_seed(0))  # (rank, step, tensor, element)


def gradient(rank: int, step: int, size: int = SIZE, signal: float = 0.3) -> Tensor:
    """Return a common signal plus noise of size 1, with another scale in each coordinate."""
    noise = torch.randn(size, generator=torch.Generator().manual_seed(1000 * rank + step))
    return (signal + noise) * torch.logspace(-4, 1, size)


def train(rank: int, optimizer: Any, x: Tensor, steps: int = STEPS, signal: float = 0.3) -> Tensor:
    for step in range(1, steps + 1):
        x.grad = gradient(rank, step, x.numel(), signal).view_as(x)
        optimizer.step()
    optimizer.close()
    return x.detach()


def factors_of(
    rank: int, lr: float, size: int = SIZE, steps: int = STEPS, signal: float = 0.3, **options: Any
) -> tuple[list[float], Tensor]:
    x = nn.Parameter(torch.full((size,), 0.5))
    base = RecordingAdamW([x], lr, weight_decay=0.5)
    train(rank, Decentralized(base, **CPD | options), x, steps, signal)
    return base.factors(), x.detach()


@pytest.mark.parametrize(
    ("topology", "n", "lr"), [("complete", 4, 2e-4), ("ring", 6, 2e-4), ("complete", 4, 1.2e-3), ("ring", 3, 2e-3)]
)
def test_steps_match_the_reference(topology: str, n: int, lr: float) -> None:
    found = run_ranks(partial(factors_of, lr=lr, topology=topology, compressor="identity", gamma=0.5), n, "loopback")
    graph = make_topology(topology, n)
    rule = ScaledAdamW(torch.tensor(graph.matrix(0)), lr, weight_decay=0.5)
    x0 = torch.full((SIZE,), 0.5, dtype=torch.float64)
    simulator = CompressedSimulator(
        x0, lambda k, _, t: gradient(k, t).double(), rule, graph, lambda _, x, __: x, gamma=0.5, period=1
    )
    for _ in range(STEPS):
        simulator.step()
    # In float32, a few samples round to another 8-bit value, and weights of 0.5 are accurate to 3e-8 per step.
    factors = torch.tensor([factors for factors, _ in found], dtype=torch.float64)
    torch.testing.assert_close(factors.T, torch.stack(rule.factors), rtol=1e-3, atol=0)
    torch.testing.assert_close(torch.stack([x for _, x in found]).double(), simulator.X, rtol=0, atol=2e-6)
    assert factors[0, -1] > 1.2 if lr < 1.5e-3 else (factors == 1).all()


@pytest.mark.parametrize(("n", "signal"), [(2, 0.0), (4, 0.5), (4, 10.0), (16, 0.3)])
def test_all_workers_find_the_true_ratio(n: int, signal: float) -> None:
    found = run_ranks(partial(factors_of, lr=1e-5, size=2**15, steps=24, signal=signal, period=8), n, "loopback")
    expected = math.sqrt((signal**2 + 1) / (signal**2 + 1 / n))
    # This small model has the smallest sample, of 256 coordinates.
    assert [factors[-1] for factors, _ in found] == pytest.approx([expected] * n, rel=0.1)


@pytest.mark.parametrize(
    "options",
    [{"scale_steps": False}, {"algorithm": "cpd-paper"}, {"averaged_moment": True}, {"warmup_steps": STEPS}],
    ids=str,
)
def test_steps_that_are_not_scaled(options: dict[str, Any]) -> None:
    for factors, _ in run_ranks(partial(factors_of, lr=1e-5, **options), 2, "loopback"):
        assert set(factors[-STEPS:]) == {1}


class Plain(torch.optim.Optimizer):
    """SGD or sign descent, with the same hyperparameters."""

    def __init__(self, parameters: Any, lr: float, takes_sign: bool = False) -> None:
        super().__init__(parameters, {"lr": lr})
        self.takes_sign = takes_sign

    @torch.no_grad()
    def step(self) -> None:
        for group in self.param_groups:
            for p in group["params"]:
                p.sub_(p.grad.sign() if self.takes_sign else p.grad, alpha=group["lr"])


class Subclass(torch.optim.AdamW):
    def step(self, closure: Any = None) -> Any:
        return super().step(closure)


class Wrapper(torch.optim.Optimizer):
    """Shares another optimizer's groups, and runs no hooks of its own."""

    def __init__(self, parameters: Any, lr: float) -> None:
        self.inner = torch.optim.AdamW(parameters, lr)
        self.param_groups, self.state, self.defaults = self.inner.param_groups, self.inner.state, self.inner.defaults

    def step(self, closure: Any = None) -> Any:
        return self.inner.step(closure)


class Container(torch.optim.Optimizer):
    """Steps a list of optimizers, whose groups are not its own."""

    def __init__(self, parameters: Any, lr: float) -> None:
        self.members = [torch.optim.AdamW(parameters, lr)]
        super().__init__(parameters, {"lr": lr})

    def step(self) -> None:
        for member in self.members:
            member.step()


OPTIMIZERS: dict[str, tuple[Any, bool]] = {
    "fused": (partial(torch.optim.AdamW, fused=True), True),
    "tensor rate": (lambda parameters, lr: torch.optim.AdamW(parameters, torch.tensor(lr)), True),
    "RMSprop": (torch.optim.RMSprop, True),
    "Muon": (getattr(torch.optim, "Muon", torch.optim.AdamW), True),
    "sign descent": (partial(Plain, takes_sign=True), False),
    "subclass": (Subclass, True),
    "wrapper": (Wrapper, True),
    "container": (Container, True),
    "SGD": (partial(torch.optim.SGD, momentum=0.9), False),
    "own SGD": (Plain, False),
}


def distance(rank: int, name: str, scale_steps: bool) -> float:
    x = nn.Parameter(torch.full((20, 10), 0.5))
    base = OPTIMIZERS[name][0]([x], lr=1e-4)
    train(rank, Decentralized(base, scale_steps=scale_steps, gamma=1e-3, **CPD), x, 40, signal=0.0)
    assert float(base.param_groups[0]["lr"]) == pytest.approx(1e-4, rel=1e-7)
    return float((x.detach() - 0.5).norm())


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_only_known_optimizers_that_normalize_get_the_factor_once(name: str) -> None:
    scaled, plain = (run_ranks(distance, 4, "loopback", (name, on))[0] for on in (True, False))
    # Pure noise on four workers gives a factor of 2, except in the first three steps, which are the longest.
    assert 1.4 < scaled / plain < 2.05 if OPTIMIZERS[name][1] else scaled == plain


class SetsItsRate(RecordingAdamW):
    """Writes its rate or its decay at some point of `step`."""

    def __init__(self, parameters: Any, when: str) -> None:
        super().__init__(parameters, 1e-4)
        self.when = when

    def step(self, closure: Any = None) -> Any:
        group = self.param_groups[0]
        if self.when == "before":
            group["lr"] = 1e-4
        elif self.when == "clamped":
            group["lr"] = min(group["lr"], 1e-4)
        elif self.when == "decay":
            group["weight_decay"] = 100 * group["lr"]
        loss = torch.optim.AdamW.step(self, closure)
        if self.when == "after":
            group["lr"] = 1e-4
        return loss


def factors_of_subclass(rank: int, when: str, has_hook: bool) -> list[float]:
    x = nn.Parameter(torch.ones(SIZE))
    base = SetsItsRate([x], when)
    state = GossipState(base, **CPD) if has_hook else None
    optimizer = base if has_hook else Decentralized(base, **CPD)
    for step in range(STEPS):
        optimizer.step(partial(setattr, x, "grad", gradient(rank, step, signal=0.0)))
    (state.rounds if state else optimizer).close()
    return base.factors()


@pytest.mark.parametrize("has_hook", [False, True])
@pytest.mark.parametrize("when", ["before", "after", "clamped", "decay"])
def test_a_subclass_that_sets_its_rate_keeps_it_and_gets_the_factor(ranks: RankPool, when: str, has_hook: bool) -> None:
    for factors in ranks.run(factors_of_subclass, 2, (when, has_hook)):
        assert factors[-1] == pytest.approx(2**0.5, rel=0.05)


class OwnSignDescent(torch.optim.Optimizer):
    """Has Adam's keys, and a decay whose name and rule are its own."""

    def __init__(self, parameters: Any, name: str, is_times_rate: bool = True) -> None:
        super().__init__(parameters, {"lr": 1e-4, "betas": (0.9, 0.999), name: 1e-3})
        self.name, self.is_times_rate = name, is_times_rate

    @torch.no_grad()
    def step(self) -> None:
        for group in self.param_groups:
            for p in group["params"]:
                p.mul_(1 - group[self.name] * (group["lr"] if self.is_times_rate else 1))
                p.sub_(p.grad.sign(), alpha=group["lr"])


class ReplacesStep(torch.optim.AdamW):
    name, is_times_rate = "weight_decay", False
    step = OwnSignDescent.step


UNKNOWN: dict[str, Any] = {
    "decay under another name": partial(OwnSignDescent, name="wd"),
    "decay without the rate": partial(OwnSignDescent, name="weight_decay", is_times_rate=False),
    "subclass with another update": partial(ReplacesStep, lr=1e-4),
    "Rprop": partial(torch.optim.Rprop, lr=1e-4),
}


def with_unknown(rank: int, name: str, scale_steps: bool) -> list[float]:
    x = nn.Parameter(torch.full((SIZE,), 0.5))
    return train(rank, Decentralized(UNKNOWN[name]([x]), scale_steps=scale_steps, **CPD), x, 40).tolist()


@pytest.mark.parametrize("name", UNKNOWN)
def test_an_unknown_update_is_left_alone_with_one_warning(name: str, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING):
        scaled, plain = (run_ranks(with_unknown, 2, "loopback", (name, on)) for on in (True, False))
    assert scaled == plain
    assert caplog.text.count("are not scaled, because its update rule is unknown") == 1


def transformers_adafactor(parameters: Any, lr: float, **options: Any) -> Any:
    return pytest.importorskip("transformers.optimization").Adafactor(parameters, lr, relative_step=False, **options)


# Each has a rate at which its steps are as long as Adam's at 1e-3, for weights of 0.5 in a matrix of 10 x 40.
SPELLINGS: dict[str, Any] = {
    "Muon, matched": partial(torch.optim.Muon, lr=1e-3, adjust_lr_fn="match_rms_adamw"),
    "Muon": partial(torch.optim.Muon, lr=0.2e-3 * 40**0.5),
    "Muon, spectral": partial(torch.optim.Muon, lr=0.4e-3 * 40**0.5, adjust_lr_fn="spectral_unclamped"),
    "RMSprop with momentum": partial(torch.optim.RMSprop, lr=1e-4, momentum=0.9),
    "torch's Adafactor": partial(torch.optim.Adafactor, lr=2e-3),
    "Adafactor, relative to the weights": partial(transformers_adafactor, lr=2e-3),
    "Adafactor": partial(transformers_adafactor, lr=1e-3, scale_parameter=False),
}


def last_factor(rank: int, make: Any, steps: int, signal: float = 0.0, start: float = 0.5, **options: Any) -> float:
    x = nn.Parameter(torch.full((10, 40), float(start)))
    optimizer = Decentralized(make([x]), **CPD | options)
    factors: list[float] = []
    optimizer.monitor.report.add_step_factor = factors.append
    for step in range(steps):
        x.grad = signal + torch.randn(10, 40, generator=torch.Generator().manual_seed(1000 * rank + step))
        optimizer.step()
    optimizer.close()
    return factors[-1]


@pytest.mark.parametrize("name", SPELLINGS)
def test_the_limit_does_not_depend_on_how_the_rate_is_written(name: str) -> None:
    SPELLINGS[name]([nn.Parameter(torch.ones(2, 2))])  # Threads cannot skip a test.
    # The limit is 0.003 * 0.5 / 1e-3, below the ratio of 2. The first step has changed the weights a little.
    assert run_ranks(last_factor, 4, "loopback", (SPELLINGS[name], 8)) == pytest.approx([1.5] * 4, rel=0.01)


@pytest.mark.parametrize(("momentum", "nesterov"), [(0.0, False), (0.8, False), (0.8, True), (0.9, True)])
def test_muon_gets_the_ratio_of_its_momentum(momentum: float, nesterov: bool) -> None:
    weight = momentum**2 if nesterov else momentum
    noise = (1 - weight) ** 2 + weight**2 * (1 - momentum) / (1 + momentum)
    expected = math.sqrt((0.3**2 + noise) / (0.3**2 + noise / 4))
    make = partial(torch.optim.Muon, lr=1e-5, momentum=momentum, nesterov=nesterov)
    assert run_ranks(last_factor, 4, "loopback", (make, 50, 0.3)) == pytest.approx([expected] * 4, rel=0.05)


class SetsWeights(torch.optim.AdamW):
    """Stands for training that takes the weights to another size in the third step."""

    def __init__(self, parameters: Any, size: float) -> None:
        super().__init__(parameters, 1e-4)
        self.size, self.calls = size, 0

    def step(self) -> None:
        super().step()
        self.calls += 1
        if self.calls == 3:
            nn.init.constant_(self.param_groups[0]["params"][0], self.size)


@pytest.mark.parametrize(("start", "size", "expected"), [(0, 0.5, 2), (1e-3, 0.5, 2), (0, 0.05, 1.5), (0.5, 0.01, 1)])
def test_the_limit_follows_weights_that_change_their_size(start: float, size: float, expected: float) -> None:
    function = partial(last_factor, make=partial(SetsWeights, size=size), steps=36, start=start, gamma=1e-3)
    assert run_ranks(function, 4, "loopback") == pytest.approx([expected] * 4, rel=0.05)


def torchao_run(rank: int, name: str, scale_steps: bool) -> tuple[int, float]:
    """Return the graphs after the first step, and how far the weights without a gradient have moved."""
    from torchao import optim

    graphs = []
    x = nn.Parameter(torch.full((SIZE,), 0.5))
    decay = 1.0 if name.startswith("AdamW") else 0.01
    base = getattr(optim, name)([x], 1e-4, weight_decay=decay)
    with torch.compiler.set_stance(force_backend=lambda graph, _: graphs.append(1) or graph.forward):
        optimizer = Decentralized(base, scale_steps=scale_steps, compressor="identity", **CPD)
        for step in range(STEPS):
            x.grad = NOISE[rank, step, 0] * (torch.arange(SIZE) > 0)
            optimizer.step()
            if step == 0:
                graphs.clear()
    optimizer.close()
    torch.compiler.reset()
    assert base.param_groups[0]["weight_decay"] == decay
    return len(graphs), 0.5 - x[0].item()


@pytest.mark.long
@pytest.mark.parametrize("name", ["AdamW8bit", "AdamW4bit", "AdamWFp8", "Adam8bit"])
def test_torchao_compiles_once_and_keeps_its_kind_of_decay(ranks: RankPool, name: str) -> None:
    pytest.importorskip("torchao")
    (graphs, scaled), (_, plain) = (ranks.run(torchao_run, 2, (name, on))[0] for on in (True, False))
    assert graphs == 0
    assert scaled == pytest.approx(plain, rel=0.01) if name.startswith("AdamW") else scaled > 1.2 * plain


def with_relative_steps(rank: int, lr: float | None, scale_steps: bool) -> list[float]:
    from transformers.optimization import Adafactor

    x = nn.Parameter(torch.full((SIZE,), 0.5))
    base = Adafactor([x], weight_decay=0.5)
    base.param_groups[0]["lr"] = lr  # `AdafactorSchedule` writes a number.
    return train(rank, Decentralized(base, scale_steps=scale_steps, **CPD), x).tolist()


@pytest.mark.parametrize("lr", [None, 1e-4])
def test_adafactor_with_relative_steps_keeps_its_steps_and_decay(lr: float | None) -> None:
    pytest.importorskip("transformers.optimization")
    scaled, plain = (run_ranks(with_relative_steps, 2, "loopback", (lr, on)) for on in (True, False))
    assert scaled == plain


def clipped_norm(rank: int, base: Any, lr: float) -> float:
    x = nn.Parameter(torch.full((SIZE,), 0.5))
    optimizer = Decentralized(base([x], lr), **CPD)
    for step in range(STEPS):
        x.grad = gradient(rank, step, signal=0.0)
        optimizer.clip_grad_norm_([x], 1.0)
        optimizer.step()
    optimizer.close()
    return float(x.grad.norm())


# The limit is 0.003 * 0.5 = lr * norm / sqrt(200), and pure noise on four workers has r = 2.
@pytest.mark.parametrize(
    ("base", "lr", "expected"),
    [(torch.optim.SGD, 1e-4, 2), (torch.optim.SGD, 0.01 * 2**0.5, 1.5), (Plain, 0.1, 1), (torch.optim.AdamW, 1e-4, 1)],
)
def test_sgd_is_clipped_by_the_norm_of_the_mean(base: Any, lr: float, expected: float) -> None:
    assert run_ranks(clipped_norm, 4, "loopback", (base, lr)) == pytest.approx([expected] * 4, rel=0.05)


def seen_by_script(rank: int) -> None:
    x = nn.Parameter(torch.ones(SIZE))
    base = RecordingAdamW([x], 1e-4)
    seen = []

    def look(*_: object) -> None:
        seen.append((base.param_groups[0]["lr"], base.param_groups[0]["weight_decay"]))

    base.register_step_post_hook(look)
    optimizer = Decentralized(base, **CPD)
    base.register_step_pre_hook(look)
    for step in range(STEPS):

        def closure(step: int = step) -> None:
            look()
            x.grad = gradient(rank, step)

        optimizer.step(closure)
    assert seen == [(1e-4, 0.01)] * 3 * STEPS
    assert base.factors()[-1] > 1.2

    x.grad = x.grad.to_sparse()
    with pytest.raises(RuntimeError, match="sparse"):
        optimizer.step()
    assert base.factors()[-1] > 1.2

    optimizer.close()
    x.grad = gradient(rank, 0)
    base.step()
    assert base.factors()[-1] == 1


def test_hooks_and_closures_see_the_scripts_values_even_after_an_error() -> None:
    run_ranks(seen_by_script, 2, "loopback")


def saved_after_error(rank: int) -> tuple[float, float]:
    x = nn.Parameter(torch.ones(SIZE))
    base = RecordingAdamW([x], 1e-4)
    state = GossipState(base, **CPD)  # It has only hooks, so nothing of ours runs when the step raises.
    for step in range(STEPS):
        x.grad = gradient(rank, step)
        base.step()
    x.grad = x.grad.to_sparse()
    with pytest.raises(RuntimeError, match="sparse"):
        base.step()
    assert base.used[-1][0] > 1.2e-4
    saved = base.state_dict()["param_groups"][0]
    state.rounds.close()
    return saved["lr"], saved["weight_decay"]


def test_a_save_after_an_interrupted_step_has_the_scripts_values(ranks: RankPool) -> None:
    assert ranks.run(saved_after_error, 2) == [(1e-4, 0.01)] * 2


def factors_in_two_groups(rank: int, is_tensor: bool = False, first_gradient: float = 1.0) -> list[float]:
    x, y = (nn.Parameter(torch.full((SIZE,), 0.5, dtype=torch.float32)) for _ in range(2))
    base = RecordingAdamW([{"params": [x]}, {"params": [y]}], torch.tensor(1e-4) if is_tensor else 1e-4)
    optimizer = Decentralized(base, **CPD)
    for step in range(STEPS):
        x.grad, y.grad = NOISE[rank, step].clone()
        if (rank, step) == (1, 0):
            x.grad *= first_gradient
            y.grad *= first_gradient
        optimizer.step()
        if step == STEPS // 2:
            optimizer.load_state_dict(optimizer.state_dict())
    optimizer.close()
    return base.factors()


def test_groups_that_share_a_tensor_as_their_rate_get_the_factor_once() -> None:
    shared, plain = (run_ranks(factors_in_two_groups, 2, "loopback", (is_tensor,))[0] for is_tensor in (True, False))
    assert shared == pytest.approx(plain)
    assert plain[-1] > 1.3


def test_a_worker_gets_the_factor_after_its_first_step_was_not_finite() -> None:
    found = run_ranks(partial(factors_in_two_groups, first_gradient=math.nan), 2, "loopback")
    assert found[1][-1] == found[0][-1] > 1.3


@pytest.mark.parametrize("dtype", [torch.float64, torch.bfloat16], ids=str)
def test_the_default_dtype_does_not_change_the_factor(dtype: torch.dtype) -> None:
    expected = run_ranks(factors_in_two_groups, 2, "loopback")
    torch.set_default_dtype(dtype)
    try:
        assert run_ranks(factors_in_two_groups, 2, "loopback") == expected
    finally:
        torch.set_default_dtype(torch.float32)


def complex_factor(rank: int) -> float:
    x = nn.Parameter(torch.full((SIZE,), 0.5 + 0.5j))
    base = RecordingAdamW([x], 1e-4)
    optimizer = Decentralized(base, **CPD)
    for step in range(STEPS):
        x.grad = torch.complex(*NOISE[rank, step])
        optimizer.step()
        if step == STEPS // 2:
            optimizer.load_state_dict(optimizer.state_dict())
    optimizer.close()
    return base.factors()[-1]


def test_complex_parameters_resume_and_get_the_factor() -> None:
    assert run_ranks(complex_factor, 2, "loopback") == pytest.approx([2**0.5] * 2, rel=0.05)


def with_compiled_step(rank: int, is_tensor: bool) -> list[Tensor]:
    results = []
    for is_compiled in (False, True):
        x = nn.Parameter(torch.full((SIZE,), 0.5))
        base = torch.optim.AdamW([x], torch.tensor(1e-4) if is_tensor else 1e-4)
        optimizer = Decentralized(base, compressor="identity", **CPD)  # Rounding could flip a sign.
        step = torch.compile(optimizer.step, backend="aot_eager") if is_compiled else optimizer.step
        for number in range(STEPS):
            x.grad = gradient(rank, number)
            step()
            assert (base.param_groups[0]["lr"], base.param_groups[0]["weight_decay"]) == (1e-4, 0.01)
        optimizer.close()
        results.append(x.detach())
    torch.compiler.reset()
    return results


@pytest.mark.long
@pytest.mark.parametrize("is_tensor", [False, True])
def test_a_compiled_step_gets_the_same_factor(ranks: RankPool, is_tensor: bool) -> None:
    for eager, compiled in ranks.run(with_compiled_step, 2, (is_tensor,)):
        torch.testing.assert_close(compiled, eager, rtol=0, atol=1e-6)  # Unscaled steps would differ by 1e-4.


def decays_used(rank: int) -> list[float]:
    x = nn.Parameter(torch.ones(SIZE))
    base = RecordingAdamW([x], 1e-4)
    base.param_groups[0]["decoupled_weight_decay"] = False
    train(rank, Decentralized(base, **CPD), x)
    assert base.used[-1][0] > 1.2e-4
    return [decay for _, decay in base.used]


def test_an_l2_penalty_stays_as_it_is() -> None:
    assert set(run_ranks(decays_used, 2, "loopback")[0]) == {0.01}


def with_scaler(rank: int, is_enabled: bool, fused: bool) -> list[float]:
    x = nn.Parameter(torch.ones(SIZE))
    base = RecordingAdamW([x], 1e-4, fused=fused)
    optimizer = Decentralized(base, **CPD)
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=2, enabled=is_enabled)
    for step in range(STEPS):
        optimizer.zero_grad()
        scaler.scale(x @ gradient(rank, step)).backward()
        scaler.step(optimizer)
        scaler.update()
    optimizer.close()
    return base.factors()


@pytest.mark.parametrize("fused", [False, True])
def test_a_changing_loss_scale_does_not_change_the_factor(fused: bool) -> None:
    assert run_ranks(with_scaler, 2, "loopback", (True, fused)) == run_ranks(with_scaler, 2, "loopback", (False, fused))


def slow_adamw(parameters: Any, **options: Any) -> Decentralized:
    return Decentralized(torch.optim.AdamW(parameters, 1e-4), **CPD | options)


@pytest.mark.parametrize(
    ("how", "case"),
    each_once(INTERRUPTIONS, [(1, {}), (9, {"period": 4}), (BLOCK, {"gamma": "auto"}), (9, {"period": 2, "parts": 1})]),
    ids=str,
)
def test_resume_is_bit_exact(how: str, case: tuple[int, dict[str, Any]]) -> None:
    cut, options = case
    assert run_ranks(resumes_exactly, 3, "loopback", (slow_adamw, options, cut, how), timeout=60) == [True] * 3
