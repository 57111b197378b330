"""Counts of the work that the integrations add to a step, and of deprecated calls."""

from __future__ import annotations

import warnings
import weakref
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor

from decent_opt import PeerLost
from decent_opt.communication import connect, time_limit
from decent_opt.communication.groups import set_time_limit
from decent_opt.testing import RankPool
from tests.integrations.deepspeed import small_deepspeed
from tests.integrations.deepspeed.small_deepspeed import Cell
from tests.integrations.fsdp import small_fsdp


def gathers_per_step(rank: int, cell: Cell) -> list[int]:
    from deepspeed.runtime.zero import stage_1_and_2

    engine = small_deepspeed.engine_of(cell, small_deepspeed.settings(cell, small_deepspeed.block_of(cell)))
    zero = engine.optimizer
    counts = []
    with mock.patch.object(stage_1_and_2, "all_gather_dp_groups", wraps=stage_1_and_2.all_gather_dp_groups) as gather:
        for _ in small_deepspeed.train(engine, cell, rank, range(4)):
            counts.append(gather.call_count)
            gather.reset_mock()
            model = small_deepspeed.weights(engine)
            zero.update_lp_params()
            gather.reset_mock()
            assert torch.equal(model, small_deepspeed.weights(engine)), "the model lags behind its master weights"
    assert engine.decent.rounds.group["decent_round"] == 2
    engine.decent.close()
    return counts


@pytest.mark.parametrize(
    "cell", [pytest.param(Cell(stage=1), marks=pytest.mark.long), Cell(stage=2, dtype="bf16", accumulation=2)], ids=str
)
def test_zero_gathers_the_model_once_in_steps_with_and_without_a_round(deepspeed_ranks: RankPool, cell: Cell) -> None:
    assert deepspeed_ranks.run(gathers_per_step, 4, (cell,)) == [[1] * 4] * 4


def weights_after_a_failed_round(rank: int) -> torch.Tensor:
    cell = Cell(stage=1)
    engine = small_deepspeed.engine_of(cell, small_deepspeed.settings(cell, small_deepspeed.block_of(cell)))
    list(small_deepspeed.train(engine, cell, rank, range(3)))
    lost = PeerLost("lost", rank=0, round=1)
    with mock.patch.object(engine.decent.rounds.algorithm, "run_round", side_effect=lost), pytest.raises(PeerLost):
        list(small_deepspeed.train(engine, cell, rank, range(3, 4)))
    weights = torch.cat([p.detach().flatten() for p in engine.module.parameters()])
    engine.decent.close()
    return weights


def test_zero_still_gathers_the_model_if_the_round_raises(deepspeed_ranks: RankPool) -> None:
    first, second, *_ = deepspeed_ranks.run(weights_after_a_failed_round, 4)
    assert torch.equal(first, second)


def reads_of_gradients(rank: int) -> tuple[int, bool]:
    net, mesh = small_fsdp.sharded()
    optimizer = small_fsdp.make(net, mesh, "adamw", algorithm="onebit")
    shard = optimizer.param_groups[0]["params"][0]
    calls = 0
    for step in range(2):
        small_fsdp.loss_of(net, small_fsdp.rows(rank, step)).backward()
        assert shard.grad.data_ptr() == shard.whole.grad.to_local().data_ptr()
        with mock.patch.object(DTensor, "to_local", autospec=True, side_effect=DTensor.to_local) as to_local:
            optimizer.step()
        calls += to_local.call_count
        gradient = weakref.ref(shard.grad)
        net.zero_grad()
    is_freed = gradient() is None and shard.grad is None
    optimizer.close()
    return calls, is_freed


def test_an_fsdp_step_converts_no_gradient_and_keeps_none_alive(ranks: RankPool) -> None:
    assert ranks.run(reads_of_gradients, 4) == [(0, True)] * 4


def limit_without_the_deprecated_function(rank: int) -> float | None:
    with mock.patch.object(dist.distributed_c10d, "_set_pg_timeout", create=True) as old, warnings.catch_warnings():
        warnings.simplefilter("error", FutureWarning)
        transport = connect(timeout=37.0)
    limit = time_limit(transport.group)
    transport.close()
    old.assert_not_called()
    return limit


@pytest.mark.skipif(not hasattr(dist.ProcessGroup, "set_timeout"), reason="torch 2.8 has no public API for it")
def test_the_timeout_is_set_through_the_public_api(ranks: RankPool) -> None:
    assert ranks.run(limit_without_the_deprecated_function, 2) == [37.0] * 2


def test_a_backend_that_cannot_change_its_timeout_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    group = mock.Mock(**{"set_timeout.side_effect": RuntimeError("Backend mpi does not support setting timeout")})
    set_time_limit(group, 5.0)
    assert "could not be set to 5 s and is unchanged: Backend mpi" in caplog.text
