"""With the 1-bit sync, Adam's first moments stay near their mean, and that mean matches DDP's first moment."""

import copy
import json
import logging

import pytest
import torch

from decent_opt import Decentralized
from decent_opt.integrations.ddp import decentralize
from decent_opt.testing import run_ranks
from tests.native.in_torch import in_torch

SIZE, WORKERS = 3000, 4


def make(dtype=torch.float32, beta1=0.9, **options):
    parameters = [torch.nn.Parameter(torch.ones(SIZE, dtype=dtype)) for _ in range(2)]
    base = torch.optim.AdamW(parameters, 0.01, (beta1, 0.999), weight_decay=0)
    return parameters, Decentralized(base, **{"algorithm": "onebit", **options})


def steps(rank, parameters, optimizer, numbers, is_used=lambda step: True, clips=False):
    """On gradients of 0.3, an offset of this worker's data, and noise."""
    for step in numbers:
        noise = torch.randn(2, SIZE, generator=torch.Generator().manual_seed(WORKERS * step + rank))
        parameters[0].grad, parameters[1].grad = (0.3 + (-1) ** rank + noise).to(parameters[0].dtype)
        if not is_used(step):
            parameters[1].grad = None
        if clips:
            optimizer.clip_grad_norm_(parameters, 1.0)
        optimizer.step()


def first_moment(rank, options, count):
    parameters, optimizer = make(**options)
    steps(rank, parameters, optimizer, range(count))
    optimizer.close()
    return optimizer.state[parameters[0]]["exp_avg"].float()


def moments(count=100, **options):
    return torch.stack(run_ranks(first_moment, WORKERS, "loopback", (options, count), timeout=280))


@pytest.mark.long
@pytest.mark.parametrize("dtype", [torch.float32, pytest.param(torch.bfloat16, marks=pytest.mark.long)])
def test_moments_converge_and_keep_their_mean(dtype):
    pulled = moments(500, dtype=dtype)  # at first a worker with large gradients has a larger v, and counts for less
    # A message is the step less the move ahead, so it tells d / (1 + 1.7 x 0.9 x 0.4) of an offset d, and a quarter of
    # d is pulled. In a step d becomes 0.9 x 0.75 d + 0.1, in the end 0.31; after the pull 0.23 is left.
    assert pulled.mean(1).tolist() == pytest.approx([0.3 + 0.23, 0.3 - 0.23] * 2, abs=0.03)


def test_periods_may_follow_a_schedule():
    common = {"algorithm": "cpd-paper", "topology": "common", "averaged_moment": True, "momentum_pull": 0.4}
    assert torch.equal(moments(20, **common, period=[(0, 2), (50, 4)]), moments(20, **common, period=2))


def test_long_memory_moments_do_not_oscillate():
    assert float(moments(beta1=0.995).std(0).mean()) < 0.1  # the offsets alone have filled 0.39 of them


def first_of_two_optimizers(rank):
    model = torch.nn.Linear(SIZE, 1)
    bases = [torch.optim.AdamW([model.weight]), torch.optim.SGD([model.bias])]
    optimizers = decentralize(model, bases, algorithm="onebit")
    for _ in range(50):
        model((-1) ** rank * torch.ones(SIZE)).backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
    return float(optimizers[0].state[model.weight]["exp_avg"].abs().mean())


def test_gradients_may_be_cleared_before_the_round():
    assert run_ranks(first_of_two_optimizers, 2, "loopback", timeout=60) == pytest.approx([0.13] * 2, abs=0.03)


@pytest.mark.long
def test_native_correction_matches_torch():
    common = {
        "algorithm": "cpd-paper",
        "topology": "common",
        "period": 1,
        "averaged_moment": True,
        "momentum_pull": 0.4,
    }
    compiled = moments(**common, dense=["*"])
    with in_torch():
        # A second moment may be rounded to the next of its 8-bit codes.
        assert float((moments(**common, dense=["*"]) - compiled).abs().median()) < 1e-4


def head_of_one(rank, pull):
    parameters, optimizer = make(momentum_pull=pull)
    steps(rank, parameters, optimizer, range(100), lambda _: rank == 0)
    optimizer.consensus_()
    return parameters[1].detach()


@pytest.mark.long
def test_parameter_trained_by_one_worker_is_not_slowed():
    alone, pulled = (run_ranks(head_of_one, WORKERS, "loopback", (pull,), timeout=60)[0] for pull in (0.0, 0.4))
    assert float(alone.mean()) < 0.7
    assert float(1 - pulled.mean()) == pytest.approx(float(1 - alone.mean()), rel=0.03)  # v expects less noise in m


def resumed(rank, at):
    def is_used(step):
        return rank == 0 or step % 2

    parameters, optimizer = make()
    steps(rank, parameters, optimizer, range(at or 0), is_used, clips=True)
    if at:
        with optimizer.averaged():
            pass
        state, values = copy.deepcopy(optimizer.state_dict()), parameters
        parameters, optimizer = make()
        for parameter, value in zip(parameters, values, strict=True):
            parameter.data.copy_(value)
        optimizer.load_state_dict(state)
    steps(rank, parameters, optimizer, range(at or 0, 80), is_used, clips=True)
    optimizer.close()
    return torch.stack(parameters).detach()


@pytest.mark.parametrize("workers", [2, 4])
def test_resume_bit_exact(workers):
    whole, *others = (torch.stack(run_ranks(resumed, workers, "loopback", (at,), timeout=60)) for at in (0, 41, 70, 71))
    assert all(torch.equal(whole, other) for other in others)


def after_a_pause(rank, rate):
    parameters, optimizer = make()
    steps(rank, parameters, optimizer, range(70))
    optimizer.param_groups[0]["lr"] = rate
    steps(rank, parameters, optimizer, range(70, 80))
    optimizer.param_groups[0]["lr"], before = 0.01, parameters[0].detach().clone()
    steps(rank, parameters, optimizer, [80])
    optimizer.close()
    return float((parameters[0].detach() - before).abs().max()) / 0.01


@pytest.mark.parametrize(
    "rate", [pytest.param(0.0, marks=pytest.mark.long), pytest.param(1e-12, marks=pytest.mark.long), 1e-42]
)
def test_stable_with_learning_rate_near_zero(rate):
    # m is 2 sqrt(v) at most, and the move ahead 1.7 x 0.9 x 0.4 x 6.
    assert max(run_ranks(after_a_pause, WORKERS, "loopback", (rate,), timeout=60)) < 6


def beside_untrained(rank, beta1):
    """How far x ends from its optimum, which moves, with ten times the gradient, at step 100."""
    drawn = torch.Generator().manual_seed(0)
    x, trained = torch.nn.Parameter(torch.randn(1024, generator=drawn)), torch.rand(1024, generator=drawn) < 0.2
    optimizer = Decentralized(torch.optim.AdamW([x], 0.02, (beta1, 0.999), weight_decay=0), algorithm="onebit")
    for step in range(300):
        noise = torch.randn(1024, generator=torch.Generator().manual_seed(WORKERS * step + rank)) / 5
        x.grad = trained * (x.detach() - 1 + noise if step < 100 else 10 * (x.detach() - 3 + noise))
        optimizer.step()
    optimizer.close()
    return float((x.detach() - 3)[trained].square().mean().sqrt())


@pytest.mark.long
@pytest.mark.parametrize("beta1", [0.9, 0.95])
def test_elements_among_untrained_ones_do_not_diverge(beta1):
    assert max(run_ranks(beside_untrained, WORKERS, "loopback", (beta1,), timeout=100)) < 0.1


def pull_after_loading(rank):
    _, optimizer = make()
    state = optimizer.state_dict()
    rule = json.loads(state["param_groups"][0]["decent_rule"])
    new = rule["preset"]["momentum_pull"]
    rule["preset"]["momentum_pull"] = 0.0
    state["param_groups"][0]["decent_rule"] = json.dumps(rule)
    optimizer.load_state_dict(state)
    return new, optimizer.rounds.config.momentum_pull


def test_resume_keeps_correction_disabled():
    assert run_ranks(pull_after_loading, 2, "loopback", timeout=60) == [(0.4, 0.0)] * 2


def test_ineffective_momentum_pull_warns(caplog):
    with caplog.at_level(logging.WARNING):
        run_ranks(lambda _: make(averaged_moment=False) and None, 2, "loopback", timeout=60)
        assert not caplog.text
        run_ranks(lambda _: make(algorithm="cpd-paper", momentum_pull=0.3) and None, 2, "loopback", timeout=60)
    assert "momentum_pull=0.3 has no effect here" in caplog.text
