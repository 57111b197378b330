"""The planner's rows of `sparse`."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch

from decent_opt.cli.plan.advice import command, faster_sparse, idle_warning
from decent_opt.collectives.sparse.public_weights import look_ahead
from decent_opt.compression import lossless
from decent_opt.compression.public_copy import PROBE, Segment, publish_in_torch_
from decent_opt.config.shares import weight_share_for
from decent_opt.theory.message_sizes import UPDATE_RMS, difference_bits
from decent_opt.theory.plan import Row, plan
from decent_opt.theory.time import Job, Link, Processor

JOB = Job(32, 1e9, 1.0, 8, precision="bf16-mixed", pretrained=True, steps=1000)


def planned(bandwidth: float = 1e9, **changed: object) -> list[Row]:
    link = Link.nominal(bandwidth, 1e-5, inside=235e9, rdma=True)
    return plan(replace(JOB, **changed), link, Processor(1e12, memory=80e9))


@pytest.mark.parametrize("engine", [None, "fsdp2", "zero2", "zero3", "megatron"])
def test_sparse_is_offered_on_a_slow_link_and_never_recommended(engine: str | None) -> None:
    rows = planned(engine=engine)
    sparse = faster_sparse(rows)
    assert rows[0].method.is_default and sparse.method.mixes == rows[0].method.mixes
    assert max(sparse.estimate.factor, sparse.estimate.most or 1) > 1 and rows[0] is not sparse
    assert f"`sparse` (--row {rows.index(sparse) + 1}) waits less, but changes the training" in idle_warning(rows)
    assert command(sparse.method, JOB).startswith("decent-opt run --config sparse --")

    fast = planned(3.2e12, engine=engine)
    assert fast[0].plain and all(row.seconds > fast[0].seconds for row in fast if row.method.is_sparse)
    assert faster_sparse(fast) is None


@pytest.mark.parametrize(("engine", "owned", "carried"), [(None, 1, 8), ("fsdp2", 1 / 32, 3 / 4)])
def test_sparse_trades_memory_for_bytes(engine: str | None, owned: float, carried: float) -> None:
    rows = planned(engine=engine)
    default = rows[0]
    sparse = faster_sparse(rows)
    assert sparse.method.exchange.sent / default.method.exchange.sent == pytest.approx(
        2.127 / sparse.method.period / 4.127
    )
    assert sparse.host_bytes - default.host_bytes == pytest.approx(2e9 * carried)
    assert sparse.needs - default.needs == pytest.approx(6e9 * owned, rel=0.01)  # Its messages are smaller.
    assert engine is None or sparse.sent_between[0] < sparse.sent < sparse.sent_between[1]


def sparse_row(bandwidth: float = 1e9, **changed: object) -> Row:
    return next(row for row in planned(bandwidth, engine="fsdp2", **changed) if row.method.is_sparse)


def test_the_share_follows_the_link_the_rate_and_the_length_of_the_run() -> None:
    assert [sparse_row(bandwidth).method.period for bandwidth in (1e8, 2e9, 1e11)] == [16, 4, 1]
    assert sparse_row(1e8, learning_rate=1e-4).method.period == 4
    assert sparse_row(1e8, learning_rate=3e-4).method.period == 1
    assert sparse_row(1e8, steps=20).method.period == 2


def test_the_extra_steps_are_those_measured_for_the_share() -> None:
    smallest, larger = sparse_row(1e8), sparse_row(2e9)
    assert (smallest.estimate.nearest.period, larger.estimate.nearest.period) == (16, 4)
    assert smallest.estimate.factor > larger.estimate.factor >= 1


def test_8_bit_adam_gets_a_row() -> None:
    assert any(row.method.is_sparse for row in planned(eight_bit=True))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(("update", "slices"), [(2e-5, 2), (5e-4, 2), (5e-3, 2), (0.05, 2), (5e-4, 4), (5e-4, 16)])
def test_the_bits_of_weight_differences_are_the_presets(dtype: torch.dtype, update: float, slices: int) -> None:
    torch.manual_seed(0)
    share = weight_share_for(slices)
    weights = torch.randn(2**14).to(dtype)
    optimizer = torch.optim.AdamW([weights], update / UPDATE_RMS)
    segment = Segment(weights, torch.zeros_like(weights).bfloat16(), weights[:PROBE].clone())
    for _ in range(60):
        before = weights.clone()
        weights.grad = torch.randn_like(weights)
        optimizer.step()
        publish_in_torch_([segment], before, look_ahead(0.9, slices, share), share)
    bits = 8 * len(lossless.encode(weights.bfloat16(), before.bfloat16())) / len(weights)
    # The threshold comes from a sample, so the share varies by about a tenth. The fit is high for small updates.
    assert 0.8 < difference_bits(update, dtype == torch.float32, share) / bits < 1.5
