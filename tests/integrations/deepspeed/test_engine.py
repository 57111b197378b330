"""The DeepSpeed engine: warmup, slow peers, overflow, unsupported setups, `attach` and monitoring."""

from __future__ import annotations

import inspect
import json
import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from decent_opt import PDSGDM, ConfigError
from decent_opt.testing import RankPool
from tests.helpers.combinations import quick
from tests.helpers.training import wait_for
from tests.integrations.deepspeed import small_deepspeed as small
from tests.integrations.deepspeed.small_deepspeed import Cell

deepspeed = pytest.importorskip("deepspeed", reason="deepspeed is not installed")
PD = {"algorithm": "pd"}
pytestmark = pytest.mark.timeout(200)

CLIPPED = {"gradient_clipping": 0.3}  # below the norms here, which are about 1


# -- without the block ---------------------------------------------------------------------------------------------


def losses(rank: int, cell: Cell, make: str) -> list[float]:
    from decent_opt.integrations.deepspeed import attach, initialize

    small.ready()
    model = small.net()
    function = deepspeed.initialize if make == "deepspeed" else initialize
    config = small.settings(cell, **CLIPPED)
    engine = function(model=model, optimizer=small.sgd(model, cell.groups), config=config)[0]
    if make == "attach":
        assert attach(engine) is engine
    assert "decent" not in engine.__dict__
    found = []
    for step in range(4):
        loss = small.loss(engine, rank, step, small.DTYPES[cell.dtype])
        engine.backward(loss)
        engine.step()
        found.append(float(loss))
    return found


@pytest.mark.parametrize("cell", quick([Cell(2)], [Cell(0, groups=2), Cell(0, "bf16"), Cell(2)]), ids=str)
def test_bit_identical_to_deepspeed_without_config_block(deepspeed_ranks: RankPool, cell: Cell) -> None:
    plain = deepspeed_ranks.run(losses, 2, (cell, "deepspeed"))
    for make in ("initialize", "attach"):
        assert deepspeed_ranks.run(losses, 2, (cell, make)) == plain


def test_signature_extends_deepspeed_with_meet() -> None:
    from decent_opt.integrations.deepspeed import initialize

    ours, theirs = (inspect.signature(f).parameters for f in (initialize, deepspeed.initialize))
    expected = [(p.name, p.default) for p in theirs.values()]
    assert [(p.name, p.default) for p in ours.values()] == [*expected, ("meet", None)]


# -- warm-up and silence -------------------------------------------------------------------------------------------


def warm(rank: int, cell: Cell) -> tuple[Tensor, list[str], float]:
    """Weights after four steps of warm-up; what was exchanged, and the distance, after two more."""
    engine = small.engine_of(cell, small.settings(cell, small.block_of(cell, warmup_steps=4), **CLIPPED))
    weights = [small.weights(engine) for _ in small.train(engine, cell, rank, range(6))]
    kinds = [record.kind for record in engine.decent.monitor.records]
    distance = engine.consensus_distance()
    engine.decent.close()
    return weights[3], kinds, distance


def warm_plain(rank: int, cell: Cell) -> Tensor:
    alike = Cell(0, cell.dtype, "pd", cell.groups, cell.accumulation)
    engine = small.engine_of(alike, small.settings(alike, **CLIPPED))
    return [small.weights(engine) for _ in small.train(engine, alike, rank, range(4))][-1]


@pytest.mark.parametrize(
    "cell", quick([Cell(3)], [Cell(0), Cell(1, groups=2), Cell(2, accumulation=2), Cell(3)]), ids=str
)
def test_warmup_is_plain_deepspeed_on_all_ranks(deepspeed_ranks: RankPool, cell: Cell) -> None:
    warmed, plain = deepspeed_ranks.run(warm, 4, (cell,)), deepspeed_ranks.run(warm_plain, 4, (cell,))
    for (weights, kinds, distance), expected in zip(warmed, plain, strict=True):
        assert float((weights - expected).abs().max()) < 1e-6  # float32: sums in another order
        assert kinds == ["gradient"] * 4 + ["gossip"]
        assert 0 < distance < 0.1 or cell.stage  # on two replicas the ring is complete


def step_as_lamb(engine: Any) -> None:
    """Have DeepSpeed go the way of its own Lamb, which exists on GPUs only; what is stepped is still SGD."""
    masters, base = engine.optimizer, engine.optimizer.optimizer
    step = base.step

    def fused(grads: list[list[Tensor]], output_params: object, scale: float) -> None:
        for group, gradients in zip(masters.fp32_groups, grads, strict=True):
            for master, gradient in zip(group, gradients, strict=True):
                master.grad = gradient.float() / scale
        step()

    masters.fused_lamb_legacy, base.step = True, fused


def silent(rank: int, cell: Cell, folder: str, lamb: bool) -> int:
    """Rank 1 begins only after rank 0 has done all that comes before the round: any hidden wait would be a deadlock."""
    config = small.settings(cell, small.block_of(cell, period=3), **CLIPPED)
    engine = small.engine_of(cell, config)
    if lamb:
        step_as_lamb(engine)
    for round in range(2):
        done = Path(folder) / f"round{round}"
        if rank == 1:
            wait_for(done)
        for step in range(3):
            engine.backward(small.loss(engine, rank, step, small.DTYPES[cell.dtype]))
            if step == 2 and rank == 0:
                done.touch()
            engine.step()
    engine.decent.close()
    return engine.decent.rounds.group["decent_round"]


@pytest.mark.parametrize(
    ("cell", "lamb"), [(Cell(0), False), (Cell(0, "bf16"), False), (Cell(0, "bf16"), True)], ids=str
)
def test_a_slow_peer_delays_nobody_between_rounds(
    deepspeed_ranks: RankPool, tmp_path: Path, cell: Cell, lamb: bool
) -> None:
    assert deepspeed_ranks.run(silent, 2, (cell, str(tmp_path), lamb), timeout=30) == [2, 2]


def clipped(rank: int) -> list[float]:
    """The length of a step of plain SGD with lr 1: that of this worker's own gradient, if it is longer, 0.3."""
    small.ready()
    model = small.net()
    config = small.settings(Cell(), small.block_of(Cell(), period=100), **CLIPPED)
    from decent_opt.integrations.deepspeed import initialize

    engine = initialize(model=model, optimizer=torch.optim.SGD(model.parameters(), lr=1.0), config=config)[0]
    before = small.weights(engine)
    engine.backward(small.loss(engine, rank, 0) * (10.0 if rank else 1e-3))
    engine.step()
    engine.decent.close()
    return [float((small.weights(engine) - before).norm())]


def test_each_worker_clips_its_own_gradient(deepspeed_ranks: RankPool) -> None:
    (short,), (long,) = deepspeed_ranks.run(clipped, 2)
    assert long == pytest.approx(0.3, rel=1e-4)
    assert 0 < short < 0.01


# -- overflow ------------------------------------------------------------------------------------------------------

OVERFLOWING = [Cell(0, "bf16"), Cell(0, "bf16", accumulation=2), Cell(2, "bf16"), Cell(1, "fp16"), Cell(3, "fp16")]


def overflow(rank: int, cell: Cell, warmup: int) -> tuple[list[bool], int, list[Tensor]]:
    """Rank 1's gradient overflows in one micro-batch of the step before a round."""
    engine = small.engine_of(cell, small.settings(cell, small.block_of(cell, warmup_steps=warmup)))
    applied, weights = [], []
    for step in range(4):
        for micro in range(cell.accumulation):
            loss = small.loss(engine, rank, step * cell.accumulation + micro, small.DTYPES[cell.dtype])
            engine.backward(loss * math.inf if rank == 1 and (step, micro) == (1, 0) else loss)
            engine.step()
        applied.append(engine.was_step_applied())
        weights.append(small.weights(engine))
    engine.decent.close()
    return applied, engine.decent.rounds.group["decent_round"], weights


@pytest.mark.parametrize("cell", quick(OVERFLOWING[:1], OVERFLOWING), ids=str)
def test_a_worker_that_skips_a_step_takes_part_in_the_round(deepspeed_ranks: RankPool, cell: Cell) -> None:
    found = deepspeed_ranks.run(overflow, 4, (cell, 0))
    skips = (1,) if cell.stage == 0 else (0, 1)
    assert [applied for applied, _, _ in found] == [[True, rank not in skips, True, True] for rank in range(4)]
    assert all(rounds == 2 for _, rounds, _ in found)
    assert all(w.isfinite().all() for _, _, weights in found for w in weights)


@pytest.mark.parametrize(
    "cell", quick([Cell(1, "bf16")], [*(Cell(stage, "bf16") for stage in range(4)), Cell(2, "fp16")]), ids=str
)
def test_overflow_in_warmup_leaves_workers_equal(deepspeed_ranks: RankPool, cell: Cell) -> None:
    found = deepspeed_ranks.run(overflow, 4, (cell, 4))
    for weights in zip(*(w for _, _, w in found), strict=True):
        assert all(torch.equal(w, weights[0]) and w.isfinite().all() for w in weights)
    # DeepSpeed's all-reduce makes all skip; ours leaves out the group that is not finite.
    assert all(applied == [True, cell.stage > 0, True, True] for applied, _, _ in found)


# -- refusals ------------------------------------------------------------------------------------------------------


def refused(make: Callable[[], object]) -> str:
    with pytest.raises(ConfigError) as error:
        make()
    assert "\n" not in str(error.value)
    return str(error.value)


def zero(stage: int, **more: Any) -> dict[str, Any]:
    return {"zero_optimization": {"stage": stage, **more}}


REFUSED: list[tuple[dict[str, Any], dict[str, Any], str]] = [  # block, settings, beginning of the sentence
    ({"perid": 4}, {}, "unknown option perid (did you mean period?); it must be one of period, "),
    ({"period": 0}, {}, "period must be an integer from 1 to 10**15"),
    ({"shard_group_size": 2, "host_size": 4}, zero(2), "host_size must be unset or equal to shard_group_size"),
    (
        {"shard_group_size": 2},
        zero(0),
        "shard_group_size must be None with ZeRO stage 0, where every rank holds a replica, got 2",
    ),
    (
        PD | {"shard_group_size": 2},
        zero(2, offload_optimizer={"device": "nvme"}),
        "zero_optimization.offload_optimizer.device must be unset or 'none' or 'cpu' with decent_opt",
    ),
    (PD, {"tensor_parallel": {"autotp_size": 2}}, "tensor_parallel.autotp_size must be unset or 0 or 1"),
    (PD, {"sequence_parallel_size": 2, "data_parallel_size": 2}, "sequence_parallel_size must be unset or 1"),
    (PD, {"fp16": {"enabled": True}}, "fp16 must be disabled with ZeRO stage 0, "),
    (PD | {"on_peer_loss": "continue"}, {}, 'on_peer_loss must be "raise" with DeepSpeed'),
    (
        {"algorithm": "cpd-paper", "dense": ["*bias"], "shard_group_size": 2},
        zero(1),
        "dense must be unset with ZeRO stage 1",
    ),
]


@pytest.mark.parametrize(
    ("block", "more", "beginning"),
    REFUSED,
    ids=[r[2].partition(":")[0] for r in REFUSED],
)
def test_unsupported_setup_raises_before_process_group_init(
    block: dict[str, Any], more: dict[str, Any], beginning: str
) -> None:
    from decent_opt.integrations.deepspeed import initialize

    model, config = small.net(), {**small.settings(Cell()), **more, "decent_opt": block}
    message = refused(lambda: initialize(model=model, optimizer=small.sgd(model), config=config))
    assert message.startswith(beginning)
    assert not torch.distributed.is_initialized()


def test_fp16_raises_on_unsupported_device(monkeypatch: pytest.MonkeyPatch) -> None:
    from deepspeed.accelerator import get_accelerator

    monkeypatch.setattr(get_accelerator(), "is_fp16_supported", lambda: None)  # as DeepSpeed answers for most CPUs
    cell = Cell(1)
    config = {**small.settings(cell, small.block_of(cell)), "fp16": {"enabled": True}}
    message = refused(lambda: small.engine_of(cell, config))
    assert message == 'fp16 must be disabled on this device, which does not support it. Set "bf16": {"enabled": true}.'


def test_unsupported_models_and_optimizers_are_rejected(tmp_path: Path) -> None:
    from deepspeed.runtime.pipe.module import PipelineModule

    from decent_opt.integrations.deepspeed import initialize

    file = tmp_path / "ds.json"
    file.write_text(json.dumps(small.settings(Cell(), PD)))
    model = small.net()
    message = refused(lambda: initialize(model=model, optimizer=PDSGDM(model.parameters()), config=str(file)))
    assert message.startswith("optimizer must be a plain optimizer such as torch.optim.AdamW, got PDSGDM")
    pipeline = PipelineModule.__new__(PipelineModule)
    nn.Module.__init__(pipeline)
    bad = {"optimizer": small.sgd(model), "config": str(file)}
    assert refused(lambda: initialize(model=pipeline, **bad)).startswith("model must be unsharded or ")
    message = refused(lambda: initialize(model=model, mpu=object(), **bad))
    assert message.startswith("mpu must be None or, with ZeRO stages 1 to 3, the result of shard_groups")
    assert refused(lambda: initialize(model=model, mesh_param=(1, 1), **bad)).startswith("mesh_param must be None")


def refused_by_all(rank: int, case: str) -> str:
    cell = Cell(1)
    try:
        if case == "world":
            small.engine_of(cell, small.settings(cell, small.block_of(cell, shard_group_size=3)))
        elif case == "one rank":
            block = small.block_of(Cell(), **({"period": 0} if rank == 1 else {}))
            small.engine_of(Cell(), small.settings(Cell(), block))
        elif case == "alike":
            small.engine_of(Cell(), small.settings(Cell(), small.block_of(Cell(), period=2 + rank)))
        elif case == "attach":
            from decent_opt.integrations.deepspeed import attach

            small.ready()
            attach(small.engine_of(cell, small.settings(cell)), small.block_of(cell))
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    return "nothing"


@pytest.mark.parametrize(
    ("case", "expected"),
    [
        ("world", "ConfigError: shard_group_size must be a divisor of the 2 ranks, got 3"),
        ("one rank", "Disagreement: rank 1 rejected its configuration: ConfigError: period must be"),
        ("alike", "Disagreement: period must be the same on all ranks, got 2 on rank 0 and 3 on rank 1"),
        (
            "attach",
            "ConfigError: The ZeRO stage must be 0 for attach() without shard groups, got stage 1. Build the engine",
        ),
    ],
)
def test_error_reaches_all_ranks(deepspeed_ranks: RankPool, case: str, expected: str) -> None:
    first, second = deepspeed_ranks.run(refused_by_all, 2, (case,))
    assert first.startswith(expected)
    assert second != "nothing"


# -- attach, monitor, fused optimizers, zero.Init ------------------------------------------------------------------


def attached(rank: int, folder: str) -> tuple[bool, int, str]:
    """As Accelerate makes an engine: by DeepSpeed itself, the block among its settings."""
    from decent_opt.integrations.deepspeed import attach

    small.ready()
    model = small.net()
    monitor = {"enabled": True, "output_path": folder, "job_name": "run"}
    config = small.settings(Cell(), small.block_of(Cell()), csv_monitor=monitor)
    engine = deepspeed.initialize(model=model, optimizer=small.sgd(model), config=config)[0]
    decent = attach(engine).decent
    again = attach(attach(engine), small.block_of(Cell())).decent is decent
    try:
        attach(engine, small.block_of(Cell(), topology="complete"))
    except ConfigError as error:
        message = str(error)
    for _ in small.train(engine, Cell(), rank, range(4)):
        pass
    decent.close()
    return again, decent.rounds.group["decent_round"], message


def test_attach_is_idempotent_and_rounds_reach_the_monitor(deepspeed_ranks: RankPool, tmp_path: Path) -> None:
    for again, rounds, message in deepspeed_ranks.run(attached, 2, (str(tmp_path),)):
        assert again
        assert rounds == 2
        assert message.startswith("config must match the engine's existing options, ")
    lines = (tmp_path / "run" / "decent_opt_gossip_sent_MB.csv").read_text().splitlines()
    assert [float(line.split(",")[0]) for line in lines[1:]] == [2 * 2 * 5, 4 * 2 * 5]  # samples
    assert all(4 * 119 / 1e6 < float(line.split(",")[1]) < 6 * 119 / 1e6 for line in lines[1:])


def fused(rank: int) -> tuple[float, bool]:
    """Distance between the engine with one of DeepSpeed's fused optimizers, in flat masters, and the one without."""
    from deepspeed.ops.adam import FusedAdam

    class Fused(FusedAdam):  # type: ignore[misc, valid-type]
        """Its type decides how DeepSpeed keeps masters; its kernels need a GPU, so this steps as SGD does."""

        def __init__(self, parameters: Any) -> None:
            torch.optim.Optimizer.__init__(self, parameters, {"lr": small.LR})

        @torch.no_grad()
        def step(self, closure: Any = None) -> None:  # type: ignore[override]
            for parameter in self.param_groups[0]["params"]:
                parameter.add_(parameter.grad, alpha=-small.LR)

    found = []
    for kind in ("flat", "each"):
        small.ready()
        model = small.net()
        plain = torch.optim.SGD(model.parameters(), lr=small.LR)
        client = Fused(model.parameters()) if kind == "flat" else plain
        cell = Cell(0, "bf16")
        from decent_opt.integrations.deepspeed import initialize

        engine = initialize(model=model, optimizer=client, config=small.settings(cell, small.block_of(cell)))[0]
        for _ in small.train(engine, cell, rank, range(4)):
            pass
        found.append((small.masters(engine), small.weights(engine), type(engine.decent.masters).__name__))
        engine.decent.close()
    (flat, model_of_flat, kind_of_flat), (each, _, kind_of_each) = found
    assert (kind_of_flat, kind_of_each) == ("Fused", "Unfused")
    return float((flat - each).abs().max()), torch.equal(flat.bfloat16().float(), model_of_flat)


@pytest.mark.stage_0_in_bf16
def test_flat_masters_of_fused_optimizers(deepspeed_ranks: RankPool) -> None:
    for distance, follows in deepspeed_ranks.run(fused, 2):
        assert distance == 0.0
        assert follows


def data_of(rank: int, cell: Cell) -> list[list[int]]:
    """What a rank is given of 12 items: by the loader of `initialize`, and by one for evaluation."""
    from decent_opt.integrations.deepspeed import initialize

    small.ready()
    model, config = small.net(), {**small.settings(cell, small.block_of(cell)), "train_micro_batch_size_per_gpu": 3}
    engine, _, loader, _ = initialize(
        model=model, optimizer=small.sgd(model), config=config, training_data=[*range(12)], collate_fn=list
    )
    loaders = (loader, engine.deepspeed_io([*range(12)], route="eval", num_local_io_workers=0))
    loader.num_local_io_workers = 0
    found = [[item for batch in each for item in batch] for each in loaders]
    engine.decent.close()
    return found


@pytest.mark.parametrize("cell", [Cell(0), Cell(2)], ids=str)
def test_no_two_ranks_are_given_the_same_data(deepspeed_ranks: RankPool, cell: Cell) -> None:
    for parts in zip(*deepspeed_ranks.run(data_of, 4, (cell,)), strict=True):
        assert sorted(item for part in parts for item in part) == [*range(12)]


def built_in_shards(rank: int) -> tuple[Tensor, Tensor]:
    """ZeRO 3, the model built in shards of the groups and then unequal across them, or as ever."""
    from decent_opt.integrations.deepspeed import initialize, shard_groups

    cell, found = Cell(3), []
    config = small.settings(cell, small.block_of(cell))
    for sharded in (True, False):
        small.ready()
        groups = shard_groups(2) if sharded else None
        if groups is not None:
            with deepspeed.zero.Init(data_parallel_group=groups.intra_node, config_dict_or_path=config):
                model = nn.Sequential(nn.Linear(6, 13), nn.Tanh(), nn.Linear(13, 2))
            for parameter, value in zip(model.parameters(), small.net().parameters(), strict=True):
                with deepspeed.zero.GatheredParameters([parameter], modifier_rank=0):
                    parameter.data.copy_(value.data + (1.0 if rank >= 2 else 0.0))
        else:
            model = small.net()
        client = torch.optim.SGD(model.parameters(), lr=small.LR, momentum=small.MOMENTUM)
        engine = initialize(model=model, optimizer=client, config=config, mpu=groups)[0]
        for _ in small.train(engine, cell, rank, range(3)):
            pass
        found.append(small.weights(engine))
        engine.decent.close()
    return found[0], found[1]


def test_model_that_is_built_in_shards_starts_and_trains_identically(deepspeed_ranks: RankPool) -> None:
    for sharded, whole in deepspeed_ranks.run(built_in_shards, 4):
        assert float((sharded - whole).abs().max()) < 1e-6
