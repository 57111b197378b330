"""Slow links: the outer learning rate and momentum, and how `period="auto"` switches schemes."""

import copy
import json

import pytest
import torch
from torch import nn

from decent_opt import ConfigError, DecentConfig, Decentralized
from decent_opt.config.presets import ONEBIT_ARGMAX, slow_exchange
from decent_opt.state.optimizer_state import COPY
from decent_opt.testing import run_ranks
from tests.algorithms.onebit.simulated_link import WORKERS, clock, make, steps
from tests.algorithms.onebit.simulated_link import link as link


@pytest.mark.parametrize(
    ("signs", "options", "taken"),
    [
        (0.9, {}, ("sign", 1)),  # although the rounds that measure carry all second moments
        (1.8, {}, ("sign", 2)),
        (5.8, {}, ("slow", 6)),
        (13.6, {}, ("slow", 16)),  # 12, and headers, which are a quarter of so short messages
        (6.3, {"momentum_pull": 0.3}, ("sign", 7)),
        (6.3, {"owner_momentum": 0}, ("sign", 7)),
    ],
)
@pytest.mark.usefixtures("link")
def test_auto_selects_most_exact_scheme_that_overlaps(signs, options, taken):
    found = run_ranks(lambda r: steps(r, make(period="auto", **options)[1], range(18), signs), WORKERS, "loopback")
    assert found == [taken] * WORKERS


@pytest.mark.usefixtures("link")
def test_the_momentum_follows_the_period():
    def train(rank):
        _, optimizer = make(period="auto")
        links = ((range(3), 5.8), (range(3, 18), 13.6))
        return [(steps(rank, optimizer, *link)[1], optimizer.rounds.config.owner_momentum) for link in links]

    found, *_ = run_ranks(train, WORKERS, "loopback")
    assert found == [(6, 0.41), (16, 0.29)]  # mu = (1 - 3^-0.6) p / (p + 1); 1 - 1.3 (1 - mu)


@pytest.mark.usefixtures("link")
def test_latency_does_not_make_the_period_longer():
    found = run_ranks(lambda r: steps(r, make(period="auto")[1], range(66), 0.01, latency=4), WORKERS, "loopback")
    assert found == [("sign", 1)] * WORKERS


@pytest.mark.usefixtures("link")
def test_a_save_does_not_count_as_a_step():
    times = [*range(12), *range(500, 505)]
    assert run_ranks(lambda r: steps(r, make(period="auto")[1], times, 13.6), WORKERS, "loopback")[0] == ("slow", 16)


@pytest.mark.usefixtures("link")
def test_a_fixed_cost_of_encoding_does_not_drive_the_period_up():
    def train(rank):
        clock.codec = 0.1  # twice of what the share allows
        return steps(rank, make(period="auto")[1], range(66), 5.8)

    assert run_ranks(train, WORKERS, "loopback")[0] == ("slow", 6)


def there_and_back(rank):
    x, optimizer = make(period="auto")
    assert steps(rank, optimizer, range(20), 0.5) == ("sign", 1)
    assert steps(rank, optimizer, range(20, 100), 5.8) == ("slow", 6)
    assert steps(rank, optimizer, range(100, 200), 0.5) == ("sign", 1)
    optimizer.close()
    assert not optimizer.monitor.totals["average"].bytes_sent  # that would take minutes on such a link
    return optimizer.state[x][COPY]


@pytest.mark.long
@pytest.mark.usefixtures("link")
def test_scheme_adapts_to_link_speed():
    first, *others = run_ranks(there_and_back, WORKERS, "loopback")
    assert all(torch.equal(first, other) for other in others) and (first - 1).abs().mean() < 0.05


def resumed(rank, at):
    x, optimizer = make(period="auto")
    steps(rank, optimizer, range(at), 5.8)
    y, again = make(period="auto")
    again.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    y.detach().copy_(x.detach())
    assert steps(rank, optimizer, range(at, at + 9), 5.8) == steps(rank, again, range(at, at + 9), 5.8)
    assert torch.equal(x, y)


@pytest.mark.parametrize("at", [2, 3, pytest.param(70, marks=pytest.mark.long)])
@pytest.mark.usefixtures("link")
def test_resume_bit_exact(at):
    run_ranks(resumed, WORKERS, "loopback", (at,))


@pytest.mark.usefixtures("link")
def test_momentum_pull_on_resume_restores_sign_compression():
    def train(rank):
        (_, optimizer), (_, again) = make(period="auto"), make(momentum_pull=0.3)
        steps(rank, optimizer, range(3), 13.6)
        again.load_state_dict(optimizer.state_dict())
        return steps(rank, again, range(3))

    assert run_ranks(train, WORKERS, "loopback") == [("sign", 1)] * WORKERS


@pytest.mark.usefixtures("link")
def test_recovers_from_one_slow_measurement():
    def train(rank):
        _, optimizer = make(period="auto")
        return [steps(rank, optimizer, range(4 * i, 4 * i + 4), way, latency=0.4)[0] for i, way in enumerate((9, 0.1))]

    assert run_ranks(train, WORKERS, "loopback") == [["slow", "sign"]] * WORKERS


@pytest.mark.usefixtures("link")
def test_resume_keeps_sparse_messages():
    def train(rank):
        (_, optimizer), (_, again) = make(**ONEBIT_ARGMAX), make(period="auto")
        steps(rank, optimizer, range(3), 13.6)
        optimizer.param_groups[0]["decent_rule"] = json.dumps(dict(ONEBIT_ARGMAX))  # as earlier releases stored it
        again.load_state_dict(optimizer.state_dict())
        return steps(rank, again, range(18), 13.6), steps(rank, again, range(18, 66), 0.5)

    assert run_ranks(train, WORKERS, "loopback") == [(("argmax", 3), ("sign", 1))] * WORKERS


def speed(rank, momentum):
    """Return how far the global model moves per step under SGD with a constant gradient."""
    x = nn.Parameter(torch.zeros(600))
    optimizer = Decentralized(torch.optim.SGD([x], lr=1.0), **{**slow_exchange(2, 1), "owner_momentum": momentum})
    x.grad, ends = torch.full((600,), -1.0 - rank), []
    for _ in range(2):
        for _ in range(300):
            optimizer.step()
        optimizer.state_dict()
        ends.append(float(optimizer.state[x][COPY].mean()))
    return (ends[1] - ends[0]) / 300


@pytest.mark.long
def test_outer_momentum_amplifies_persistent_updates():
    assert run_ranks(speed, 2, "loopback", (0.75,)) == pytest.approx([1.5 / (1 - 0.75)] * 2, rel=0.01)


def untrained(rank, options):
    trained = torch.rand(6000, generator=torch.Generator().manual_seed(0)) < 0.5
    x, optimizer = make(trained.float(), **options)
    for step in range(400):
        noise = torch.randn(6000, generator=torch.Generator().manual_seed(10 * step + rank))
        x.grad = (x.detach() - 1 + 3 * noise) * trained
        optimizer.step()
    optimizer.close()
    return int(x[~trained].count_nonzero())


@pytest.mark.long
@pytest.mark.parametrize("options", [{}, {**slow_exchange(64, 60), "period": 6}], ids=["default", "momentum"])
def test_untrained_elements_stay_zero(options):
    assert run_ranks(untrained, 4, "loopback", (options,), timeout=100) == [0] * 4


def moved(rank, rate):
    """One step, then rounds alone, while the period changes."""
    x = nn.Parameter(torch.zeros(3000, dtype=torch.float64))
    options = {**ONEBIT_ARGMAX, "period": "auto", "outer_rate": rate}
    optimizer = Decentralized(torch.optim.SGD([x], lr=1.0), **options)
    x.grad = first = torch.randn(3000, dtype=x.dtype, generator=torch.Generator().manual_seed(rank))
    for clock.now in range(135):
        clock.signs, clock.latency = 1 if clock.now.bit_length() % 2 else 200, 0
        optimizer.step()
        x.grad = torch.zeros_like(x)
    assert optimizer.param_groups[0]["period"] == 1
    optimizer.rounds.algorithm.before_repartition()
    agreed = optimizer.state[x][COPY]
    return first, agreed + rate * (x.detach() - agreed)


@pytest.mark.long
@pytest.mark.parametrize("rate", [1.0, 1.75])
@pytest.mark.usefixtures("link")
def test_period_change_loses_no_update(rate):
    gradients, ends = map(torch.stack, zip(*run_ranks(moved, WORKERS, "loopback", (rate,)), strict=True))
    torch.testing.assert_close(ends.mean(dim=0), -rate * gradients.mean(dim=0))


def masked(rank, options):
    drawn = torch.Generator().manual_seed(0)
    x, optimizer = make(torch.randn(6000, generator=drawn), **options)
    steps(rank, optimizer, range(300), mask=(mask := torch.rand(6000, generator=drawn) < 0.5))
    optimizer.close()
    return optimizer.state[x][COPY][~mask].std()


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    [ONEBIT_ARGMAX, *({**slow_exchange(64, period), "period": 2, "parts": 2} for period in (15, 60))],
    ids=["rate", "momentum", "both"],
)
def test_stable_with_manually_set_weights(options):
    assert (
        run_ranks(masked, WORKERS, "loopback", (options,))[0] < 0.3
    )  # of 1 at the start; with a rate of 2 it stays there


def rows_set_back(rank):
    """As textual inversion does with all rows of an embedding but one."""
    x, optimizer = make(torch.ones(2048), order="fresh")
    for step in range(150):
        x.grad = torch.randn(len(x), generator=torch.Generator().manual_seed(10 * step + rank))
        optimizer.step()
        x.detach().fill_(1)
    optimizer.close()
    return optimizer.state[x][COPY].std()


@pytest.mark.long
def test_stable_with_manually_reset_rows():
    assert run_ranks(rows_set_back, 5, "loopback", timeout=200)[0] < 0.1  # five steps


@pytest.mark.parametrize(
    ("options", "sentence"),
    [
        ({"algorithm": "cpd", "outer_rate": 2}, 'outer_rate must be 1 unless topology="common", got 2'),
        ({**ONEBIT_ARGMAX, "momentum_pull": 0.4}, "momentum_pull must be 0 with an outer_rate above 1, got 0.4"),
        ({**ONEBIT_ARGMAX, "outer_momentum": 0.5}, "outer_momentum must be 0 with an outer_rate above 1"),
        ({"algorithm": "cpd", "owner_momentum": 0.5}, 'owner_momentum must be 0 unless topology="common", got 0.5'),
        ({**slow_exchange(4, 8), "momentum_pull": 0.4}, "momentum_pull must be 0 with owner_momentum, got 0.4"),
    ],
)
def test_unsupported_outer_step_raises(options, sentence):
    with pytest.raises(ConfigError, match=sentence):
        DecentConfig(**options)
