"""Rounds in compiled code against the same rounds in torch."""

from __future__ import annotations

import itertools
import math
from contextlib import nullcontext
from typing import Any

import pytest
import torch
from torch import Tensor

from decent_opt.communication import connect
from decent_opt.compression import make_compressor
from decent_opt.local_steps.cpd.bucket import Mixable, cut
from decent_opt.local_steps.cpd.gossip import CompressedGossip
from decent_opt.local_steps.messages.message import payload
from decent_opt.local_steps.pd.gossip import OverlappedGossip, PeriodicGossip
from decent_opt.native import cpu
from decent_opt.native.cpu import available
from decent_opt.optim import Decentralized
from decent_opt.testing import RankPool, run_ranks
from decent_opt.topology import make_topology
from tests.helpers.combinations import quick
from tests.native.in_torch import in_torch

pytestmark = pytest.mark.skipif(not available(), reason="no compiled code on this machine")

N = 4
# Tiny tensors that share chunks and buckets, one that is cut, matrices with rows, lengths that are no multiple of 8.
SHAPES: list[tuple[int, ...]] = [(3,), (), (70, 129), (1,), (0,), (5000,), (2, 2), (300, 1001), (17,)]


def tensors(seed: int, dtype: torch.dtype = torch.float32) -> list[Tensor]:
    generator = torch.Generator().manual_seed(seed)
    found = [torch.randn(shape, generator=generator, dtype=dtype) for shape in SHAPES]
    found[5][100:4000] = 0  # whole chunks of zeros, if they are short
    return found


def both(function: Any, *arguments: Any) -> tuple[list[Any], list[Any]]:
    """Results of all ranks in compiled code, and in torch."""
    compiled = run_ranks(function, N, "loopback", arguments)
    with in_torch():
        return compiled, run_ranks(function, N, "loopback", arguments)


def dense(rank: int, late: bool, limit: int, sick: float, dtype: torch.dtype) -> list[Tensor]:
    x, transport = tensors(rank, dtype), connect()
    if rank == 1:
        x[5][7] = sick
    gossip = (OverlappedGossip if late else PeriodicGossip)(transport, make_topology("ring", N), limit)
    for round in range(3):
        gossip.start(x, round)
        if late:
            for tensor in x:
                tensor.add_(0.1)
        mixing = gossip.finish()
    return [*x, mixing.spread]


@pytest.mark.parametrize("late", [False, True])
@pytest.mark.parametrize(("limit", "sick"), [(1 << 20, 0.5), (20_004, 0.5), (1 << 20, math.nan), (100_004, -math.inf)])
def test_dense_rounds_are_bit_identical(late: bool, limit: int, sick: float) -> None:
    for ours, reference in zip(*both(dense, late, limit, sick, torch.float32), strict=True):
        assert all(torch.equal(a, b) for a, b in zip(ours[:-1], reference[:-1], strict=True))
        assert torch.allclose(ours[-1], reference[-1], rtol=1e-4)  # a norm: the sums are of another order


def test_other_dtypes_fall_back_to_torch() -> None:
    for ours, reference in zip(*both(dense, False, 1 << 20, 0.5, torch.float64), strict=True):
        assert all(torch.equal(a, b) for a, b in zip(ours, reference, strict=True))


def signs(rank: int, chunk: int, limit: int, sick: float, rounds: int = 3) -> dict[str, list[Any]]:
    """Rounds in the paper's order; what is in the messages and in the state after each."""
    x, transport = tensors(rank), connect()
    state = [Mixable(p, torch.zeros_like(p), torch.zeros_like(p), make_compressor(f"sign:chunk={chunk}")) for p in x]
    gossip = CompressedGossip(transport, make_topology("ring", N))
    found: dict[str, list[Any]] = {"bits": [], "scales": [], "copies": [], "pulls": [], "x": [], "norms": []}
    for round in range(rounds):
        if rank == 1 and round == 1:
            x[5][7] = sick
        parts = cut(state, limit)
        mixing = gossip.send(parts, round, gamma=0.4)
        assert mixing.error is not None and mixing.scale is not None
        for posted in gossip._posted:
            scales, bits = posted.state.compressor.cut(payload(posted.message), posted.state.layout, torch.float32)  # type: ignore[attr-defined]
            found["scales"].append(scales.clone())
            found["bits"].append(bits.clone())
        gossip.receive()
        if rank == 1 and round == 1:
            x[5][7] = 0.5
        found["copies"] += [m.copy.clone() for m in state]
        found["pulls"] += [m.pull.clone() for m in state]
        found["x"] += [p.clone() for p in x]
        found["norms"] += [mixing.error.float(), mixing.scale.float(), mixing.spread]
    return found


@pytest.mark.parametrize(
    ("chunk", "limit", "sick"),
    quick(
        [(4096, 100_004, 0.5), (7, 100_004, math.inf)],
        [
            (4096, 1 << 20, 0.5),
            (4096, 100_004, 0.5),
            (7, 1 << 20, 0.5),
            (1, 100_004, 0.5),
            (100, 40_000, 0.5),
            (4096, 1 << 20, math.nan),
            (7, 100_004, math.inf),
        ],
    ),
)
def test_sign_rounds_match_up_to_rounding(chunk: int, limit: int, sick: float) -> None:
    # One round's bits are equal; later ones may differ where a difference is next to zero.
    for ours, reference in zip(*both(signs, chunk, limit, sick), strict=True):
        first = len(ours["bits"]) // 3
        assert all(torch.equal(a, b) for a, b in zip(ours["bits"][:first], reference["bits"][:first], strict=True))
        for name in ("scales", "copies", "pulls", "x", "norms"):
            for a, b in zip(ours[name], reference[name], strict=True):
                assert torch.allclose(a, b, rtol=1e-4, atol=1e-5, equal_nan=True), name


def test_the_scale_of_a_long_chunk_is_as_exact_as_that_of_a_short_one() -> None:
    x = torch.rand(3_000_000, generator=torch.Generator().manual_seed(0))
    copy, scale, bits = torch.zeros_like(x), torch.empty(1), torch.empty(375_000, dtype=torch.uint8)
    cpu.signs_encode(torch.tensor([[1, 1, len(x)]]), [x], [copy], scale, bits)
    assert float(scale) == pytest.approx(float(x.double().mean()), rel=1e-6)


def trained(rank: int, options: dict[str, Any], sick: bool) -> list[Tensor]:
    """Parameters after each of 9 steps; a tensor lies in several buckets, and some do not lie densely."""
    x = [*tensors(0), torch.randn(30, 20, generator=torch.Generator().manual_seed(0))[:, ::2]]
    parameters = [torch.nn.Parameter(tensor) for tensor in x]
    optimizer = Decentralized(torch.optim.SGD(parameters, lr=0.1, momentum=0.9), bucket_mb=0.1, **options)
    found = []
    for step in range(9):
        for p, gradient in zip(parameters, tensors(100 * step + rank + 1), strict=False):
            p.grad = gradient
        parameters[-1].grad = parameters[-1].detach() + rank
        if sick and rank == 1 and step == 5:
            parameters[7].grad[0, 0] = math.nan  # type: ignore[index]
        optimizer.step()
        found += [p.detach().clone() for p in parameters]
    optimizer.close()
    return found


CPD = {"algorithm": "cpd-paper", "compressor": "sign", "gamma": 0.4}


@pytest.mark.parametrize(
    ("options", "sick"),
    quick(
        [({**CPD, "period": 1}, True)],
        itertools.product(
            [
                {"algorithm": "pd", "period": 3},
                {**CPD, "period": 1},
                {**CPD, "period": 2, "order": "fresh", "outer_momentum": 0.3},
            ],
            [False, True],
        ),
    ),
)
def test_training_matches_torch(options: dict[str, Any], sick: bool) -> None:
    compiled, reference = both(trained, options, sick)
    for ours, theirs in zip(compiled, reference, strict=True):
        for a, b in zip(ours, theirs, strict=True):
            # A difference next to zero may get the other sign: few elements, by twice a scale of order lr at most.
            assert a.isfinite().equal(b.isfinite())
            near = torch.isclose(a, b, rtol=1e-4, atol=1e-5, equal_nan=True)
            assert near.float().mean() > 0.999 if a.numel() > 5000 else near.all()
    for ours, again in zip(compiled, run_ranks(trained, N, "loopback", (options, sick)), strict=True):
        assert all(torch.equal(a.nan_to_num(), b.nan_to_num()) for a, b in zip(ours, again, strict=True))


def with_unlike_neighbours(rank: int, options: dict[str, Any]) -> list[Tensor]:
    with in_torch() if rank % 2 else nullcontext():
        return trained(rank, options, False)


def test_workers_with_and_without_native_kernels_train_together(ranks: RankPool) -> None:
    options = {"algorithm": "pd", "period": 3}
    mixed = ranks.run(with_unlike_neighbours, N, (options,))
    for ours, reference in zip(mixed, run_ranks(trained, N, "loopback", (options, False)), strict=True):
        assert all(torch.equal(a, b) for a, b in zip(ours, reference, strict=True))
    for ours in ranks.run(with_unlike_neighbours, N, (CPD,)):
        assert all(x.isfinite().all() for x in ours)
