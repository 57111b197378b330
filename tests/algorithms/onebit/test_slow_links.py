"""Slow links: the outer learning rate and momentum."""

import pytest
import torch
from torch import nn

from decent_opt import ConfigError, DecentConfig, Decentralized
from decent_opt.config.presets import ONEBIT_ARGMAX, slow_exchange
from decent_opt.state.optimizer_state import COPY
from decent_opt.testing import run_ranks

WORKERS = 3


def steps(rank, optimizer, which, mask):
    """Towards 1, with noise."""
    (x,) = optimizer.param_groups[0]["params"]
    for step in which:
        noise = torch.rand(len(x), generator=torch.Generator().manual_seed(10 * step + rank)) - 0.5
        x.grad = x.detach() - 1 + noise
        optimizer.step()
        x.detach().mul_(mask)


def make(x, **options):
    x = nn.Parameter(x.detach().clone())
    return x, Decentralized(torch.optim.AdamW([x], lr=0.02, weight_decay=0), **{"algorithm": "onebit", **options})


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
