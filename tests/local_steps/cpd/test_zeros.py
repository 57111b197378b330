"""Sign compression keeps untrained zeros at zero, and still trains zero-initialized elements."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any
from unittest.mock import patch

import pytest
import torch
from torch import Tensor

from decent_opt import Decentralized
from decent_opt.local_steps.cpd import fused_ops
from decent_opt.local_steps.cpd.fused_ops import FEW, moves_
from decent_opt.native import cpu
from decent_opt.testing import run_ranks
from tests.helpers.combinations import quick
from tests.native.in_torch import in_torch

N = 3


def pruned(rank: int, options: dict[str, Any], dtype: torch.dtype) -> tuple[Tensor, Tensor]:
    """Half of the weights, a column and a padding row are 0, as is a whole tensor that gets gradients of 0."""
    draws, own = torch.Generator().manual_seed(0), torch.Generator().manual_seed(rank + 1)
    x = torch.randn(90, 60, generator=draws)
    x[torch.rand(90, 60, generator=draws) < 0.5] = 0
    x[7], x[:, 5] = 0, 0
    weight, unused = torch.nn.Parameter(x.to(dtype)), torch.nn.Parameter(torch.zeros(70, dtype=dtype))
    optimizer = Decentralized(
        torch.optim.SGD([weight, unused], lr=0.05, momentum=0.9), **{"algorithm": "onebit", **options}
    )
    for step in range(40):
        scale = 10 if step < 20 else 1
        weight.grad = (scale * torch.randn(90, 60, generator=own) * (x != 0)).to(dtype)
        unused.grad = torch.zeros_like(unused)
        optimizer.step()
    optimizer.consensus_()
    optimizer.close()
    return (weight.detach() == 0) == (x == 0), unused.detach() == 0


SIGNS = {"algorithm": "cpd-paper", "compressor": "sign"}


@pytest.mark.parametrize(
    ("options", "dtype", "native"),
    [
        pytest.param({}, torch.float32, True, marks=pytest.mark.long),
        pytest.param({}, torch.float32, False, marks=pytest.mark.long),
        pytest.param({}, torch.bfloat16, True, marks=pytest.mark.long),
        ({**SIGNS, "period": 2, "order": "fresh", "outer_momentum": 0.3}, torch.float32, True),
        ({**SIGNS, "period": 2, "gamma": "auto"}, torch.float32, True),
        ({**SIGNS, "compressor": "topk:share=0.2"}, torch.float32, True),
        ({**SIGNS, "compressor": "int8"}, torch.float32, True),
    ],
    ids=str,
)
def test_untrained_elements_stay_zero(options: dict[str, Any], dtype: torch.dtype, native: bool) -> None:
    with nullcontext() if native else in_torch():
        for alike in run_ranks(pruned, N, "loopback", (options, dtype)):
            assert all(bool(part.all()) for part in alike)


def padded(rank: int, warmup: int) -> Tensor:
    """The first row after each step. The workers' gradients are nearly the same."""
    x = torch.nn.Parameter(torch.randn(64, 32, generator=torch.Generator().manual_seed(0)))
    x.data[0], own, rows = 0, torch.Generator().manual_seed(rank + 1), []
    optimizer = Decentralized(torch.optim.AdamW([x], lr=0.01), algorithm="onebit", warmup_steps=warmup)
    for _ in range(50):
        x.grad = x.detach() + 0.1 * torch.randn(64, 32, generator=own)
        x.grad[0] = 0
        optimizer.step()
        rows.append(x.detach()[0].clone())
    optimizer.close()
    return torch.stack(rows)


@pytest.mark.parametrize(("workers", "warmup"), quick([(2, 0)], [(2, 0), (4, 0), (4, 10), (6, 10)]))
def test_a_padding_row_stays_zero_in_adams_first_steps(workers: int, warmup: int) -> None:
    assert not any(rows.any() for rows in run_ranks(padded, workers, "loopback", (warmup,)))


def from_zero(rank: int, sparse: bool) -> tuple[Tensor, Tensor]:
    """Train from 0 to 1: all of it on all workers, as LoRA's B or a bias; or new tokens' rows, each on one worker."""
    x, own = torch.nn.Parameter(torch.zeros(60, 64)), torch.Generator().manual_seed(rank)
    optimizer = Decentralized(torch.optim.SGD([x], lr=0.1), algorithm="onebit")
    mine = torch.arange(60) % N == rank if sparse else torch.ones(60, dtype=torch.bool)
    for _ in range(60):
        x.grad = (x.detach() - 1 + 0.1 * torch.randn(60, 64, generator=own)) * mine[:, None]
        optimizer.step()
    before = x.detach().clone()
    optimizer.consensus_()
    return before, x.detach()


@pytest.mark.parametrize("sparse", [False, pytest.param(True, marks=pytest.mark.long)])
def test_zero_initialized_elements_train_normally(sparse: bool) -> None:
    found = run_ranks(from_zero, N, "loopback", (sparse,))
    with patch.object(fused_ops, "FEW", -1.0):  # everything moves
        free = run_ranks(from_zero, N, "loopback", (sparse,))
    for (x, mean), (x_free, mean_free) in zip(found, free, strict=True):
        if sparse:  # rows that other workers train stay 0 for a while, unless the patch took effect
            assert not torch.equal(x, x_free)
        else:  # nothing is 0 after the first step
            assert torch.equal(x, x_free)
        assert bool((x != 0).all())
        # A worker that follows a round late holds the others back by as much, once.
        assert (mean - mean_free).abs().mean() < 0.01


@pytest.mark.skipif(not cpu.available(), reason="no compiled code on this machine")
def test_native_kernel_matches_torch() -> None:
    draws = torch.Generator().manual_seed(0)
    x, copy, pull = (torch.randn(5000, generator=draws) for _ in range(3))
    x[torch.rand(5000, generator=draws) < 0.7] = 0
    moves_(share := x.clone(), copy, pull, 0.5)
    stay = share == 0
    assert 0.1 < stay.float().mean() < 0.6
    expected = torch.where(stay, 0, x + 0.4 * pull)
    cpu.mix_([x], [pull], 0.4, [copy], FEW, 2.0)
    assert torch.allclose(x, expected, atol=1e-6) and torch.equal(x == 0, stay)


def test_element_follows_once_neighbors_have_moved_it() -> None:
    x, copy = torch.zeros(100), torch.full((100,), 0.01)
    pull = torch.zeros(100)
    pull[3] = 0.5 * (0.05 - 0.01)  # what the other of two workers holds is 0.05, and copies are 0.01 off
    moves_(x, copy, pull, 0.5)
    assert x.nonzero().tolist() == [[3]]
