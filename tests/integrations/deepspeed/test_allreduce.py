"""The quantized all-reduce under the real DeepSpeed: four ranks, which form two shard groups with ZeRO."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor, nn

from decent_opt import ConfigError
from decent_opt.errors import Disagreement
from decent_opt.testing import RankPool
from tests.integrations.deepspeed import small_deepspeed as small
from tests.integrations.deepspeed.small_deepspeed import Cell
from tests.integrations.deepspeed.training import TOKENS, WIDTH, Model, train

pytest.importorskip("deepspeed", reason="deepspeed is not installed")
pytestmark = pytest.mark.timeout(200)
long = pytest.mark.long
CLIP = 0.01
OFFLOAD = {"zero_optimization": {"offload_optimizer": {"device": "cpu"}}}
OFFLOAD_ALL = {"zero_optimization": {"offload_optimizer": {"device": "cpu"}, "offload_param": {"device": "cpu"}}}
FP32_SUMS = {"data_types": {"grad_accum_dtype": "fp32"}}
ROUND_ROBIN = {"zero_optimization": {"round_robin_gradients": True, "overlap_comm": True}}
SUB_GROUPS = {"zero_optimization": {"sub_group_size": 1000, "stage3_param_persistence_threshold": 0}}


def settings(cell: Cell, block: dict[str, Any] | None = None, **more: Any) -> dict[str, Any]:
    block = {"algorithm": "allreduce", "timeout": 60} if block is None else block
    groups = {"shard_group_size": 2} if cell.stage else {}
    found = small.settings(cell, groups | block, zero_force_ds_cpu_optimizer=False, **more)
    found["zero_optimization"] = {**found["zero_optimization"], "stage": cell.stage}
    return found


def full_masters(engine: Any) -> Tensor:
    """Return the trainable parameters in float32, flat."""
    from deepspeed.utils import safe_get_full_fp32_param

    if not engine.zero_optimization():
        return torch.cat([p.detach().flatten() for p in engine.decent.master_weights().values()])
    if engine.zero_round_robin_gradients():  # DeepSpeed's getter ignores the reordering; the test uses float32
        return torch.cat([p.detach().flatten() for p in engine.module.parameters() if p.requires_grad])
    return torch.cat([safe_get_full_fp32_param(p).flatten() for p in engine.module.parameters() if p.requires_grad])


def assert_identical(tensors: list[Tensor]) -> None:
    assert all(torch.equal(tensor, tensors[0]) for tensor in tensors)


def uses_optional(cell: Cell, rank: int) -> bool:
    """ZeRO 3 requires the same control flow on all ranks. In the other stages, one shard group skips a layer."""
    return cell.stage == 3 or rank < 2


def run_steps(rank: int, cell: Cell, more: dict[str, Any]) -> dict[str, Any]:
    config = settings(cell, {"bits": 4, "bucket_mb": 0.002}, gradient_clipping=CLIP, **more)
    model = Model(seed=rank)
    trainable = [p for p in model.parameters() if p.requires_grad]
    groups = [{"params": trainable[:2]}, {"params": trainable[2:]}] if cell.groups == 2 else trainable
    with mock.patch.object(small, "sgd", return_value=torch.optim.SGD(groups, lr=1.0)):
        engine = small.engine_of(cell, config, model)
    before = full_masters(engine)
    train(engine, rank, range(1), uses_optional(cell, rank))
    update = before - full_masters(engine)
    weights = [small.weights(engine)]
    for step in range(1, 4):
        overflows = cell.dtype == "fp16" and step == 2 and rank == 3
        train(engine, rank, range(step, step + 1), uses_optional(cell, rank), 1e9 if overflows else 1.0)
        weights.append(small.weights(engine))
    with engine.averaged():
        engine.consensus_()
    assert engine.consensus_distance() == 0
    engine.decent.close()
    steps = [(record.kind, record.step) for record in engine.decent.monitor.records]
    skips = (engine.skipped_steps, engine.optimizer.loss_scale if cell.dtype == "fp16" else None)
    return {"update": update, "weights": torch.stack(weights), "records": steps, "skips": skips}


def mean_gradient(cell: Cell) -> Tensor:
    model = Model()
    for rank in range(4):
        for micro_step in range(cell.accumulation):
            model(rank, micro_step, uses_optional(cell, rank)).backward()
    return torch.cat([p.grad.flatten() for p in model.parameters() if p.grad is not None])


@pytest.mark.parametrize(
    ("cell", "more"),
    [
        (Cell(0, "bf16", accumulation=2), {}),
        (Cell(2, "fp16", groups=2, accumulation=2), OFFLOAD),
        pytest.param(Cell(3, "fp32", groups=2, accumulation=2), {}, marks=long),
        pytest.param(Cell(0, "fp32", groups=2), {}, marks=long),
        pytest.param(Cell(1, "fp32", accumulation=2), {}, marks=long),
        pytest.param(Cell(1, "fp16", groups=2), {}, marks=long),
        pytest.param(Cell(1, "bf16"), OFFLOAD, marks=long),
        pytest.param(Cell(2, "bf16", groups=2, accumulation=2), {}, marks=long),
        pytest.param(Cell(2, "fp16"), {}, marks=long),
        pytest.param(Cell(3, "fp16"), {}, marks=long),
        pytest.param(Cell(3, "fp16", groups=2, accumulation=2), OFFLOAD, marks=long),
        pytest.param(Cell(3, "bf16"), OFFLOAD_ALL, marks=long),
        pytest.param(Cell(3, "bf16"), SUB_GROUPS, marks=long),
        pytest.param(Cell(2, "bf16", accumulation=2), FP32_SUMS, marks=long),
        pytest.param(Cell(2, "bf16", accumulation=2), FP32_SUMS | OFFLOAD, marks=long),
        pytest.param(Cell(2, "fp32"), ROUND_ROBIN, marks=long),
    ],
    ids=str,
)
def test_replicas_apply_the_same_clipped_mean_gradient(
    deepspeed_ranks: RankPool, cell: Cell, more: dict[str, Any]
) -> None:
    results = deepspeed_ranks.run(run_steps, 4, (cell, more))
    assert_identical([result["weights"] for result in results])
    update = results[0]["update"]
    expected = mean_gradient(cell)
    # Clipping must see the exchanged gradient. The tolerance is that of bfloat16.
    assert float(update.norm()) == pytest.approx(CLIP, rel=0.01)
    # Two quantizations with 4 bits have a relative error of about 0.14. One shard group's own gradient has over 0.5.
    assert 0.02 < (update / CLIP - expected / expected.norm()).norm() < 0.2
    assert not update[: TOKENS * WIDTH].view(TOKENS, WIDTH)[1::2].any()  # slices are mapped to the right rows
    for result in results:
        assert result["records"] == [("gradient", step) for step in (1, 2, 3, 4)]
        assert result["skips"] == ((1, 2**7) if cell.dtype == "fp16" else (0, None))
    weights = results[0]["weights"]
    assert torch.equal(weights[1], weights[2]) == (cell.dtype == "fp16")
    assert not torch.equal(weights[2], weights[3])


# -- start-up ------------------------------------------------------------------------------------------------------


def start(rank: int, stage: int, logs: Path) -> dict[str, Any]:
    """Start on two detected hosts, whose models differ in one frozen bias."""
    from deepspeed import comm

    from decent_opt.integrations.deepspeed import initialize
    from decent_opt.replica import initial_sync

    small.ready()
    model = Model()
    model.frozen.bias.add_(rank // 2)
    with (
        mock.patch("socket.gethostname", return_value=f"host{rank // 2}"),
        mock.patch.object(initial_sync, "broadcast_", wraps=initial_sync.broadcast_) as ours,
        mock.patch.object(comm, "broadcast", wraps=comm.broadcast) as theirs,
    ):
        config = settings(
            Cell(stage),
            {"bits": 2} | ({"shard_group_size": "host"} if stage else {}),
            csv_monitor={"enabled": True, "output_path": str(logs)},
        )
        engine, _, loader, _ = initialize(
            model=model, optimizer=small.sgd(model), config=config, training_data=range(40)
        )
    groups = [call.kwargs.get("group") for call in theirs.call_args_list]
    weights = small.weights(engine)
    train(engine, rank, range(1))
    engine.decent.close()
    return {
        "sent": sum(tensor.numel() for call in ours.call_args_list for tensor in call.args[1]),
        "across hosts": sum(group is not None and group.size() == 4 for group in groups),
        "workers": engine.decent.allreduce.transport.size,
        "samples": list(loader.data_sampler),
        "weights": weights,
    }


@pytest.mark.parametrize("stage", [0, 2, pytest.param(3, marks=long)])
def test_hosts_are_detected_and_only_differences_are_broadcast(
    deepspeed_ranks: RankPool, tmp_path: Path, stage: int
) -> None:
    results = deepspeed_ranks.run(start, 4, (stage, tmp_path))
    assert len(list(tmp_path.rglob("*sent_MB.csv"))) == 1
    assert_identical([nn.utils.parameters_to_vector(Model().parameters()), *(result["weights"] for result in results)])
    assert sorted(sample for result in results for sample in result["samples"]) == list(range(40))
    assert [result["sent"] for result in results] == ([25, 24] * 2 if stage == 3 else [WIDTH] * 4)  # without padding
    for result in results:
        assert result["across hosts"] == 0
        assert result["workers"] == 2


def build_under_zero_init(rank: int, block: dict[str, Any]) -> tuple[Tensor, Tensor, int]:
    import deepspeed

    from decent_opt.integrations.deepspeed import attach, init_distributed, initialize, shard_groups

    small.ready()
    init_distributed()
    config = settings(Cell(3), block=block)
    model = Model()
    deepspeed.zero.Init(module=model, config_dict_or_path=config)  # over all four ranks
    engine, *_ = initialize(model=model, optimizer=small.sgd(model), config=config)
    loaded = small.weights(engine)
    train(engine, rank, range(2))
    engine.consensus_()
    result = loaded, small.weights(engine), model.head.weight.ds_tensor.numel()

    model = Model()
    deepspeed.zero.Init(module=model, config_dict_or_path=config)
    engine, *_ = deepspeed.initialize(model=model, optimizer=small.sgd(model), config=config, mpu=shard_groups(2))
    with pytest.raises(ConfigError, match=r"embedding.weight sharded over ranks \[0, 1, 2, 3\]"):
        attach(engine)
    return result


@pytest.mark.parametrize("block", [{"bits": 4}, pytest.param({"algorithm": "pd", "period": 1}, marks=long)], ids=str)
def test_a_model_sharded_over_all_ranks_keeps_its_weights(deepspeed_ranks: RankPool, block: dict[str, Any]) -> None:
    loaded, trained, shard_sizes = zip(*deepspeed_ranks.run(build_under_zero_init, 4, (block,)), strict=True)
    assert_identical([nn.utils.parameters_to_vector(Model().parameters()), *loaded])
    assert_identical(list(trained))
    assert 0 < (trained[0] - loaded[0]).abs().max() < 0.05
    assert shard_sizes == (188,) * 4  # half of 5 x 75, rounded up


def refuse(rank: int) -> None:
    cell = Cell(2)
    model = nn.Sequential(nn.Linear(4, 6, bias=False) if rank < 2 else nn.Linear(6, 4, bias=False))
    with pytest.raises(Disagreement, match="must hold the same slices"):
        small.engine_of(cell, settings(cell), model)
    with pytest.raises(Disagreement, match="algorithm"):
        small.engine_of(cell, settings(cell, block={"algorithm": "pd", "period": 2} if rank else None))
    with pytest.raises(ConfigError, match="stage must be 0 with Muon"):
        small.engine_of(cell, settings(cell, optimizer={"type": "Muon", "params": {}}), client=False)
    with pytest.raises(ConfigError, match="equal to shard_group_size"):
        small.engine_of(cell, settings(cell, block={"bits": 4, "host_size": 4}))
    with pytest.raises(ConfigError, match="does not synchronize buffers"):
        small.engine_of(cell, settings(cell, block={"bits": 4, "buffers": "broadcast"}))


def test_unsupported_setups_raise_on_every_rank(deepspeed_ranks: RankPool) -> None:
    deepspeed_ranks.run(refuse, 4)


# -- checkpoints ---------------------------------------------------------------------------------------------------

ADAM = {"type": "AdamW", "params": {"lr": 0.01, "torch_adam": True}}


def adam_engine(cell: Cell, config: dict[str, Any], seed: int = 0) -> Any:
    return small.engine_of(cell, config | {"optimizer": ADAM}, Model(seed), client=False)


def resume(rank: int, cell: Cell, root: Path, node_local: bool) -> dict[str, Any]:
    config = settings(cell, checkpoint={"use_node_local_storage": node_local})
    folder = root / f"host{rank // 2}" if node_local else root
    with mock.patch.dict(os.environ, LOCAL_RANK=str(rank % 2)):
        engine = adam_engine(cell, config)
        train(engine, rank, range(2))
        with mock.patch("torch.save", wraps=torch.save) as save:
            assert engine.save_checkpoint(folder, client_state={"epoch": 7})
        saved = small.weights(engine)
        train(engine, rank, range(2, 4))
        resumed = adam_engine(cell, config, seed=1)
        assert resumed.load_checkpoint(folder)[1]["epoch"] == 7
        train(resumed, rank, range(2, 4))
    engine.decent.close()
    resumed.decent.close()
    written = [call.args[1] for call in save.call_args_list]
    return {"saved": saved, "ends": [small.weights(engine), small.weights(resumed)], "written": written}


def open_with_plain_deepspeed(rank: int, cell: Cell, folder: Path) -> Tensor:
    engine = adam_engine(cell, small.settings(cell), seed=1)
    engine.load_checkpoint(str(folder))
    assert engine.global_steps == 2
    return small.weights(engine)


@pytest.mark.parametrize(
    ("cell", "node_local"),
    [
        (Cell(2, "bf16"), False),
        pytest.param(Cell(3), True, marks=long),
        pytest.param(Cell(3, "bf16"), False, marks=long),
        pytest.param(Cell(2, "fp16"), True, marks=long),
        pytest.param(Cell(0, "bf16"), False, marks=long),
        pytest.param(Cell(0), True, marks=long),
    ],
    ids=str,
)
def test_checkpoints_are_plain_and_resume_bit_exactly(
    deepspeed_ranks: RankPool, tmp_path: Path, cell: Cell, node_local: bool
) -> None:
    from deepspeed.utils.zero_to_fp32 import get_fp32_state_dict_from_zero_checkpoint

    results = deepspeed_ranks.run(resume, 4, (cell, tmp_path, node_local))
    assert_identical([end for result in results for end in result["ends"]])
    written = [path for result in results for path in result["written"]]
    assert sorted(written) == sorted(str(path) for path in tmp_path.rglob("*.pt"))  # each file has one writer
    assert len(written) == {0: 1, 2: 3, 3: 4}[cell.stage] * (2 if node_local else 1)
    folder = tmp_path / "host1" if node_local else tmp_path
    assert {path.name for path in folder.iterdir() if path.suffix != ".py"} == {"global_step2", "latest"}
    saved = results[0]["saved"]
    assert_identical([saved, *deepspeed_ranks.run(open_with_plain_deepspeed, 2, (cell, folder))])
    if cell.stage:
        model = Model(seed=1)
        model.load_state_dict(get_fp32_state_dict_from_zero_checkpoint(str(folder)))
        assert torch.equal(
            nn.utils.parameters_to_vector(model.parameters()).to(small.DTYPES[cell.dtype]).float(), saved
        )


def load_unsuitable(rank: int, root: Path) -> Tensor:
    cell = Cell(2)
    gossip = adam_engine(cell, settings(cell, block={"algorithm": "pd", "period": 8}))
    train(gossip, rank, range(1))
    gossip.save_checkpoint(root / "gossip", "tag")
    engine = adam_engine(cell, settings(cell))
    with pytest.raises(Disagreement, match="tag of the checkpoint"):
        engine.load_checkpoint(root / ("gossip" if rank < 2 else "missing"), load_module_only=True)
    engine.load_checkpoint(root / "gossip", load_module_only=True)
    first_replica = small.weights(engine)
    assert torch.equal(first_replica, small.weights(gossip)) == (rank < 2)

    if rank == 0:
        shutil.copytree(root / "gossip", root / "overwritten")
    torch.distributed.barrier()
    engine.save_checkpoint(root / "overwritten", "tag")
    train(engine, rank, range(1))
    engine.save_checkpoint(root / "later", "tag")
    engine.load_checkpoint(root / "overwritten")
    with pytest.raises(Disagreement, match="must be the same on all hosts"):
        engine.load_checkpoint(root / ("overwritten" if rank < 2 else "later"))
    return first_replica


def test_checkpoints_that_would_make_replicas_differ_raise(deepspeed_ranks: RankPool, tmp_path: Path) -> None:
    assert_identical(deepspeed_ranks.run(load_unsuitable, 4, (tmp_path,)))


def step_the_zero_optimizer_in_pieces(rank: int) -> tuple[Tensor, Tensor]:
    cell = Cell(2, "fp32")
    model = Model()
    trainable = [p for p in model.parameters() if p.requires_grad]
    with mock.patch.object(small, "sgd", return_value=torch.optim.SGD(trainable, lr=1.0)):
        engine = small.engine_of(cell, settings(cell, gradient_clipping=0.0, gradient_allreduce_op="sum"), model)
    before = full_masters(engine)
    with mock.patch("decent_opt.integrations._internal.deepspeed.allreduce._PIECE", 1500):
        engine.backward(engine(rank, 0, uses_optional(cell, rank)))
        engine.optimizer.step()
    engine.decent.close()
    is_sum = getattr(engine._config, "gradient_allreduce_op", "mean") == "sum"  # older versions ignore the key
    return before - full_masters(engine), mean_gradient(cell) * (1 if is_sum else 1 / 4)


def test_a_direct_step_of_the_zero_optimizer_applies_the_summed_gradient(deepspeed_ranks: RankPool) -> None:
    updates, (expected, *_) = zip(*deepspeed_ranks.run(step_the_zero_optimizer_in_pieces, 4), strict=True)
    assert_identical(list(updates))
    assert (updates[0] - expected).norm() < 0.15 * expected.norm()
