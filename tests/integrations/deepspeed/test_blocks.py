"""m/n blocks of gradients under the real DeepSpeed, stage 0."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from decent_opt import ConfigError
from decent_opt.sparsification import BlockMean
from decent_opt.testing import RankPool, run_ranks
from tests.helpers.combinations import quick
from tests.helpers.own_layout import launcher
from tests.integrations.deepspeed import small_deepspeed as small
from tests.integrations.deepspeed.small_deepspeed import Cell

pytest.importorskip("deepspeed", reason="deepspeed is not installed")
pytestmark = pytest.mark.timeout(200)
OPTIONS: dict[str, Any] = {"tau": 0.25, "estimator": "error_feedback", "block": 8, "seed": 3}


def under_deepspeed(rank: int, cell: Cell, options: dict[str, Any], folder: str) -> dict[str, Any]:
    """Six steps; with a folder they are interrupted after the third."""
    config = {**small.settings(cell), "decent_opt_blocks": options}
    engine = small.engine_of(cell, config)
    records = engine.decent.monitor.records
    for step in small.train(engine, cell, rank, range(6)):
        if step == 2 and folder:
            engine.save_checkpoint(folder)
            engine.decent.close()
            engine = small.engine_of(cell, config)
            engine.load_checkpoint(folder)
            for _ in small.train(engine, cell, rank, range(3, 6)):
                pass
            break
    weights = small.weights(engine)
    engine.decent.close()
    return {"weights": weights, "sent": [sum(r.bytes_sent.values()) / r.allreduce_bytes for r in records]}


def by_hand(rank: int, cell: Cell, options: dict[str, Any], steps: int) -> Tensor:
    """The same with `BlockMean` on a plain torch loop; the warm-up averages exactly."""
    model = small.net()
    optimizer = small.sgd(model, cell.groups)
    warmup = options.get("warmup_steps", 0)
    numel = sum(p.numel() for p in model.parameters())
    mean = BlockMean(numel, **{k: v for k, v in options.items() if k != "warmup_steps"})
    exact = BlockMean(numel, 1.0)
    for step in range(steps):
        optimizer.zero_grad()
        for micro in range(cell.accumulation):
            (small.loss(model, rank, step * cell.accumulation + micro) / cell.accumulation).backward()
        flat = torch.cat([p.grad.reshape(-1) for p in model.parameters() if p.grad is not None])
        (exact if step < warmup else mean).mean_(flat)
        for p, part in zip(model.parameters(), flat.split([p.numel() for p in model.parameters()]), strict=True):
            p.grad = part.view_as(p).clone()
        optimizer.step()
    return torch.cat([p.detach().reshape(-1) for p in model.parameters()])


@pytest.mark.parametrize("interrupted", quick([True], [False, True]))
@pytest.mark.parametrize(
    ("cell", "options"),
    [
        pytest.param(Cell(groups=2, accumulation=2), OPTIONS, marks=pytest.mark.long),
        pytest.param(
            Cell(),
            {**OPTIONS, "estimator": "control_variate", "warmup_steps": 2, "aggregation": "server"},
            marks=pytest.mark.long,
        ),
        (Cell(), {"tau": 0.5, "masks": "permutation", "block": 4}),
    ],
    ids=str,
)
def test_steps_are_those_of_the_estimator(
    deepspeed_ranks: RankPool, tmp_path: Path, cell: Cell, options: dict[str, Any], interrupted: bool
) -> None:
    found = deepspeed_ranks.run(under_deepspeed, 4, (cell, options, str(tmp_path) if interrupted else ""))
    expected = run_ranks(by_hand, 4, "loopback", (cell, options, 6), timeout=60)
    for f in found:
        assert float((f["weights"] - expected[0]).abs().max()) < 1e-6  # float32: sums in another order
    assert all(torch.equal(f["weights"], found[0]["weights"]) for f in found)
    warmup = options.get("warmup_steps", 0)
    assert [sum(f["sent"][step] for f in found) for step in range(warmup)] == pytest.approx([4] * warmup)
    if options.get("aggregation") == "server":
        assert 0 < found[1]["sent"][-1] < 0.5  # a quarter of the gradient where the all-reduce sends 1.5 of it


def through(rank: int, entry_point: str) -> Tensor:
    import deepspeed
    from accelerate import Accelerator
    from accelerate.utils import DeepSpeedPlugin

    from decent_opt.integrations.accelerate import prepare

    config = {**small.settings(Cell()), "decent_opt_blocks": OPTIONS}
    model = small.net()
    with small.launched_for_deepspeed(), launcher() if entry_point == "launcher" else nullcontext():
        if entry_point == "launcher":
            engine = deepspeed.initialize(model=model, optimizer=small.sgd(model), config=config)[0]
        else:
            accelerator = Accelerator(deepspeed_plugin=DeepSpeedPlugin(hf_ds_config=config))
            engine, _ = prepare(accelerator, model, small.sgd(model))
        list(small.train(engine, Cell(), rank, range(4)))
        engine.decent.close()
    return small.weights(engine)


@pytest.mark.parametrize("entry_point", ["launcher", pytest.param("accelerate", marks=pytest.mark.long)])
def test_other_entry_points_read_the_block(deepspeed_ranks: RankPool, entry_point: str) -> None:
    expected = run_ranks(by_hand, 2, "loopback", (Cell(), OPTIONS, 4), timeout=60)[0]
    for weights in deepspeed_ranks.run(through, 2, (entry_point,)):
        assert float((weights - expected).abs().max()) < 1e-6  # float32: sums in another order


@pytest.mark.stage_0_in_bf16
def test_bfloat16_workers_stay_equal(deepspeed_ranks: RankPool) -> None:
    found = deepspeed_ranks.run(under_deepspeed, 4, (Cell(dtype="bf16"), OPTIONS, ""))
    assert all(torch.equal(f["weights"], found[0]["weights"]) for f in found)
    expected = run_ranks(by_hand, 4, "loopback", (Cell(), OPTIONS, 6), timeout=60)[0]
    assert float((found[0]["weights"] - expected).abs().mean()) < 1e-3  # 8 bits of gradients and weights


@pytest.mark.parametrize(
    ("stage", "options", "beginning"),
    [
        (0, {"tua": 0.25}, "unknown option tua (did you mean tau?); it must be one of tau, estimator, "),
        (0, {"warmup_steps": -1}, "warmup_steps must be "),
        (0, {"aggregation": "ring"}, "aggregation must be one of gather, server"),
        (0, {"estimator": "cyclic"}, 'estimator must not be "cyclic"'),
        (0, 0.25, "decent_opt_blocks must be a mapping of options, got 0.25"),
        (1, {}, "The ZeRO stage must be 0 with decent_opt_blocks, got stage 1"),
    ],
)
def test_unsupported_setup_raises(stage: int, options: Any, beginning: str) -> None:
    config = {**small.settings(Cell(stage)), "decent_opt_blocks": options}
    with pytest.raises(ConfigError) as error:
        small.engine_of(Cell(stage), config)
    assert str(error.value).startswith(beginning)


def test_both_blocks_are_rejected() -> None:
    config = {**small.settings(Cell(), {}), "decent_opt_blocks": {}}
    with pytest.raises(ConfigError, match="must have either decent_opt_blocks or decent_opt, got both"):
        small.engine_of(Cell(), config)
