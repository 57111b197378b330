"""With local steps, a script may step the engine's optimizer itself, and take the model's state dict."""

from unittest import mock

import pytest
import torch

from decent_opt.checkpoint import mixture
from tests.integrations.deepspeed import small_deepspeed as small
from tests.integrations.deepspeed.small_deepspeed import Cell

pytest.importorskip("deepspeed", reason="deepspeed is not installed")
pytestmark = pytest.mark.timeout(200)


def steps_both_ways(rank, cell):
    found = []
    for is_direct in (False, True):
        engine = small.engine_of(cell, small.settings(cell, small.block_of(cell, warmup_steps=1)))
        if not cell.stage and cell.dtype == "fp32":
            torch.optim.lr_scheduler.ConstantLR(engine.optimizer, factor=1.0)  # It wraps the optimizer's step.
        for step in range(6):
            engine.backward(small.loss(engine, rank, step, small.DTYPES[cell.dtype]))
            if is_direct:
                engine.optimizer.step()
                engine.optimizer.zero_grad()
            else:
                engine.step()
        found.append((small.weights(engine), [(record.kind, record.step) for record in engine.decent.monitor.records]))
        engine.decent.close()
    return found


@pytest.mark.parametrize("cell", [Cell(2, algorithm="cpd"), Cell(0), Cell(1, "bf16"), Cell(3)], ids=str)
def test_the_optimizers_own_step_runs_the_rounds(deepspeed_ranks, cell):
    for (expected, records), (weights, direct_records) in deepspeed_ranks.run(steps_both_ways, 4, (cell,)):
        assert direct_records == records
        assert len(records) > 2
        assert torch.equal(weights, expected)


def warnings_of_saves(rank, folder, cell):
    engine = small.engine_of(cell, small.settings(cell, small.block_of(cell, period=100)))
    with mock.patch.object(mixture.logger, "warning") as warning:
        engine.module.state_dict()
        list(small.train(engine, cell, rank, range(2)))
        engine.save_checkpoint(folder)
        engine.save_16bit_model(folder)
        engine.consensus_()
        engine.module.state_dict()
        engine.load_checkpoint(folder)
        before = warning.call_count
        engine.module.state_dict()
        engine.module.state_dict()
    engine.decent.close()
    return before, warning.call_count


@pytest.mark.parametrize("cell", [Cell(0), Cell(2)], ids=str)
def test_saving_one_replica_warns_once(deepspeed_ranks, tmp_path, cell):
    assert deepspeed_ranks.run(warnings_of_saves, 4, (str(tmp_path), cell)) == [(0, 1)] * 4


def gathers(rank):
    cell = Cell(3)
    engine = small.engine_of(cell, small.settings(cell, small.block_of(cell, period=100)))
    list(small.train(engine, cell, rank, range(2)))
    state = engine._zero3_consolidated_16bit_state_dict()  # as in Accelerate's `get_state_dict`
    own = small.weights(engine)
    engine.decent.close()
    return state and torch.cat([tensor.flatten() for tensor in state.values()]), own


def test_zero_3_gathers_the_average(deepspeed_ranks):
    (gathered, first), _, (_, second), _ = deepspeed_ranks.run(gathers, 4)
    assert not torch.allclose(first, second)
    torch.testing.assert_close(gathered, (first + second) / 2)
