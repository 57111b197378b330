"""Checkpoints that are sharded within a host load exactly into an engine that is sharded over all ranks.

The oracle is DeepSpeed's own checkpoint of the same training on all ranks. Gradients are small integers that all ranks
share, so the training does not depend on the sharding.
"""

from __future__ import annotations

import shutil
from copy import deepcopy
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn

from decent_opt import ConfigError, DecentConfig
from decent_opt._private_api import PrivateApi
from decent_opt.integrations._internal.deepspeed import repartition
from decent_opt.integrations._internal.deepspeed.by_host import initialize_by_host
from decent_opt.integrations._internal.deepspeed.repartition import load_host_checkpoints
from decent_opt.integrations._internal.deepspeed.replicas import written_by
from decent_opt.integrations.deepspeed import shard_groups
from decent_opt.testing import RankPool
from tests.integrations.deepspeed import small_deepspeed as small
from tests.integrations.deepspeed.training import two_hosts

deepspeed = pytest.importorskip("deepspeed", reason="deepspeed is not installed")
pytestmark = pytest.mark.timeout(300)
long = pytest.mark.long
recent = pytest.mark.skipif(deepspeed.__version__ < "0.20", reason="needs DeepSpeed 0.20")
CPU = {"device": "cpu"}


@dataclass(frozen=True)
class Case:
    stage: int
    dtype: str = "fp32"
    zero: dict[str, Any] = field(default_factory=dict)
    settings: dict[str, Any] = field(default_factory=dict)
    shards: int = 2
    ranks: int = 4
    exclude_frozen: bool = False


class Model(nn.Module):
    """Parameters of odd sizes, some smaller than the number of ranks, with a tied one, a frozen one and a buffer."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        torch.manual_seed(seed)
        for index, shape in enumerate([(7, 5), (3,), (4, 4), (1,), (29,), (2, 9), (11,), (1,)]):
            self.register_parameter(f"p{index}", nn.Parameter(torch.randn(shape)))
        self.head = nn.Module()  # DeepSpeed 0.18 cannot load a parameter that is tied within one module.
        self.head.tied = self.p0
        self.frozen = nn.Parameter(torch.randn(3, 3), requires_grad=False)
        self.register_buffer("buffer", torch.randn(3))

    def forward(self, step: int) -> Tensor:
        generator = torch.Generator().manual_seed(step)
        return sum((p * 3 * torch.randint(-6, 7, p.shape, generator=generator)).sum() for p in self.parameters())


def arguments(case: Case, seed: int = 0) -> dict[str, Any]:
    small.ready()
    deepspeed.get_accelerator().is_fp16_supported = lambda: True
    model = Model(seed)
    trained = [p for p in model.parameters() if p.requires_grad]
    groups = [{"params": trained[:5]}, {"params": trained[5:7], "weight_decay": 0.5 + seed}, {"params": trained[7:]}]
    optimizer = torch.optim.AdamW(groups, lr=0.01, betas=(0.5, 0.75))  # these betas keep the moments exact
    config = small.settings(small.Cell(case.stage, case.dtype), zero_force_ds_cpu_optimizer=False, **case.settings)
    config["zero_optimization"] |= {"reduce_bucket_size": 1000, **case.zero}
    config["fp16"] |= {"initial_scale_power": 2, "loss_scale_window": 2}
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    return {"model": model, "optimizer": optimizer, "lr_scheduler": scheduler, "config": config}


def ordinary(case: Case, seed: int = 0, wrapped: bool = True) -> Any:
    engine = deepspeed.initialize(**arguments(case, seed))[0]
    if wrapped:
        load_host_checkpoints(engine)
    return engine


def train(engine: Any, steps: range = range(3)) -> Any:
    for step in steps:
        engine.backward(engine(step))
        engine.step()
    return engine


def save_by_host(rank: int, case: Case, folder: Path, **options: Any) -> Tensor:
    """Train and save with one of our methods on two hosts, and return the weights."""
    with two_hosts(rank):
        engine = train(initialize_by_host(DecentConfig(**options), **arguments(case))[0])
        engine.save_checkpoint(folder)
    dist.barrier()
    return small.weights(engine)


def state_of(engine: Any) -> dict[str, Any]:
    """Return a copy of all of this rank's training state, without the padding of stage 3, which is arbitrary."""
    zero = engine.optimizer
    groups = zero.optimizer.param_groups
    if engine.zero_optimization_stage() == 3:
        flats = zero.fp32_partitioned_groups_flat
        masks = [torch.cat([unpadded(p) for p in subgroup]) for subgroup in zero.fp16_groups]
    else:
        flats = [group["params"][0] for group in groups]
        masks = [slice(None)] * len(flats)
    tensors = [
        {key: (t[mask] if t.dim() else t).tolist() for key, t in (zero.state.get(flat, {}) | {"master": flat}).items()}
        for flat, mask in zip(flats, masks, strict=True)
    ]
    return {
        "tensors": tensors,
        "groups": [group | {"params": None} for group in groups],
        "scaler": dict(vars(zero.loss_scaler)) if engine.fp16_enabled() else None,
        "scheduler": deepcopy(engine.lr_scheduler.state_dict()),
        "steps": engine.global_steps,
        "weights": small.weights(engine).tolist(),
        "buffer": engine.module.buffer.tolist(),
    }


def unpadded(parameter: Any) -> Tensor:
    share = parameter.ds_tensor.numel()
    return dist.get_rank() * share + torch.arange(share) < parameter.ds_numel


def compare_with_deepspeed(rank: int, case: Case, root: Path) -> None:
    folder = root / f"host{rank // case.shards}"
    (folder / "global_step3").mkdir(parents=True, exist_ok=True)
    (folder / "latest").write_text("global_step3")
    saving = {"client_state": {"own": torch.arange(3)}, "exclude_frozen_parameters": case.exclude_frozen}
    host = deepspeed.initialize(**arguments(case), mpu=shard_groups(case.shards))[0]
    with written_by(host, True, folder):
        train(host).save_checkpoint(folder, **saving)
    saved = torch.load(min(folder.rglob("*model_states.pt")), weights_only=False)
    assert saved["shared_params"] == {"head.tied": "p0"}  # on every host
    train(ordinary(case, wrapped=False)).save_checkpoint(root / "all", **saving)

    expected = ordinary(case, seed=1, wrapped=False)
    engine = ordinary(case, seed=1)
    strict = {"load_module_strict": not case.exclude_frozen}
    for options in ({"load_module_only": True, "load_optimizer_states": False}, {"load_optimizer_states": False}, {}):
        expected.load_checkpoint(root / "all", **strict, **options)
        _, client = engine.load_checkpoint(folder, **strict, **options)
        assert state_of(engine) == state_of(expected), options
        assert state_of(train(engine, range(3, 5))) == state_of(train(expected, range(3, 5))), options
    dist.barrier()
    for file in folder.rglob("*.pt"):
        file.write_bytes(bytes(file.stat().st_size))  # nothing may still be mapped
    assert client["own"].tolist() == [0, 1, 2]
    assert state_of(engine) == state_of(expected)


@pytest.mark.parametrize(
    "case",
    [
        pytest.param(Case(2, "fp16", {"round_robin_gradients": True}), id="round-robin"),
        pytest.param(Case(3, "bf16", {"sub_group_size": 12}), id="subgroups"),
        pytest.param(Case(1, shards=1), id="one-rank-per-host", marks=long),
        pytest.param(Case(2, "bf16", {"offload_optimizer": CPU}), id="offload-2", marks=long),
        pytest.param(Case(3, "fp16", {"offload_optimizer": CPU, "offload_param": CPU}), id="offload-3", marks=long),
        pytest.param(Case(3, exclude_frozen=True), id="without-frozen", marks=long),
        pytest.param(Case(2, "bf16", {"parameter_alignment": True}), id="aligned", marks=[long, recent]),
        pytest.param(
            Case(1, "bf16", settings={"data_types": {"grad_accum_dtype": "fp32"}}),
            id="bf16-optimizer",
            marks=[long, recent],
        ),
        pytest.param(Case(2, zero={"round_robin_gradients": True}, ranks=6), id="three-hosts-2", marks=long),
        pytest.param(Case(3, zero={"sub_group_size": 12}, ranks=6), id="three-hosts-3", marks=long),
    ],
)
def test_the_state_equals_that_of_a_run_on_all_ranks(deepspeed_ranks: RankPool, tmp_path: Path, case: Case) -> None:
    deepspeed_ranks.run(compare_with_deepspeed, case.ranks, (case, tmp_path))


def load_faulty_copies(rank: int, root: Path) -> None:
    weights = save_by_host(rank, Case(3), root / "good", algorithm="allreduce")
    engine = ordinary(Case(3), seed=1)
    before = state_of(engine)
    folder = root / f"rank{rank}"
    file = folder / "global_step3" / "zero_pp_rank_0_mp_rank_00_optim_states.pt"

    def edit(change: Any) -> None:
        saved = torch.load(file, weights_only=False)
        change(saved["optimizer_state_dict"])
        torch.save(saved, file)

    def edit_state(key: str, change: Any) -> None:
        edit(lambda zero: (state := zero["optimizer_state_dict"]["state"][0]).update({key: change(state[key])}))

    advice = ".*shard_group_size=2"
    for message, fault in [
        ("'latest'" + advice, lambda: shutil.rmtree(folder)),
        (file.name + advice, file.unlink),
        (file.name + advice, lambda: file.write_bytes(file.read_bytes()[:500])),
        ("'exp_avg'" + advice, lambda: edit_state("exp_avg", Tensor.byte)),
        ("'exp_avg_sq'" + advice, lambda: edit_state("exp_avg_sq", lambda moment: moment[::8])),
        ("'step'" + advice, lambda: edit_state("step", lambda step: step + 1)),
        ("partition_count" + advice, lambda: edit(lambda zero: zero.update(partition_count=4))),
        ("weights must be the same", lambda: edit(lambda zero: zero["fp32_flat_groups"][0].data.add_(1))),
        ("nvme" + advice, (file.parent / "offloaded_tensors").mkdir),
    ]:
        shutil.copytree(root / "good", folder, dirs_exist_ok=True)
        if rank == 3:
            fault()
        with pytest.raises(ConfigError, match=message):
            engine.load_checkpoint(folder)
    missing = PrivateApi("repartitioning", {"deepspeed": ("absent",)})
    with mock.patch.object(repartition, "DEEPSPEED_REPARTITIONING", missing):
        with pytest.raises(ConfigError, match="absent" + advice):
            engine.load_checkpoint(root / "good")
        assert state_of(engine) == before
        engine.save_checkpoint(root / "own")
        engine.load_checkpoint(root / "own")
    engine.load_checkpoint(root / "good", "global_step3", load_module_only=True)
    assert torch.equal(small.weights(engine), weights)

    other = arguments(Case(3))
    other["model"].p1.data = torch.zeros(4)
    engine = deepspeed.initialize(**other)[0]
    load_host_checkpoints(engine)
    with pytest.raises(ConfigError, match=r"p1 must be .*\(3,\).*got .*\(4,\)"):
        engine.load_checkpoint(root / "good")


def test_a_fault_on_one_rank_raises_on_all_and_changes_nothing(deepspeed_ranks: RankPool, tmp_path: Path) -> None:
    deepspeed_ranks.run(load_faulty_copies, 4, (tmp_path,))


def load_own_checkpoints(rank: int, stage: int, root: Path) -> None:
    def outcome(engine: Any, *args: Any) -> Any:
        try:
            return engine.load_checkpoint(*args)[0]
        except Exception as error:  # DeepSpeed 0.20 wants to see the files of all hosts
            return repr(error)

    case = Case(stage, settings={"checkpoint": {"use_node_local_storage": True}})
    folder = root / f"host{rank // 2}"
    with two_hosts(rank):
        train(ordinary(case)).save_checkpoint(folder)
        engine = ordinary(case, seed=1)
        expected = ordinary(case, seed=1, wrapped=False)
        for args in [(root / "missing",), (folder, "missing"), (folder,), (folder, "global_step3")]:
            assert outcome(engine, *args) == outcome(expected, *args)
            assert state_of(engine) == state_of(expected)
    if stage < 3 and rank == 0:
        engine.load_checkpoint(folder, load_module_only=True)
    if stage == 3:
        engine = deepspeed.initialize(**arguments(case) | {"optimizer": None, "lr_scheduler": None})[0]
        load_host_checkpoints(engine)
        assert "load_checkpoint" not in vars(engine)


@pytest.mark.parametrize("stage", [pytest.param(2, marks=long), 3])
def test_missing_and_node_local_checkpoints_are_left_to_deepspeed(
    deepspeed_ranks: RankPool, tmp_path: Path, stage: int
) -> None:
    deepspeed_ranks.run(load_own_checkpoints, 4, (stage, tmp_path))


def load_other_method(rank: int, stage: int, options: dict[str, Any], advice: str, root: Path) -> None:
    save_by_host(rank, Case(stage), root, **options)
    engine = ordinary(Case(stage), seed=1)
    if options.get("exact_checkpoints", True):
        with pytest.raises(ConfigError, match=advice):
            engine.load_checkpoint(root)
    else:
        with mock.patch.object(repartition.saved_files.logger, "warning") as warning:
            engine.load_checkpoint(root)
        assert (advice in str(warning.call_args)) == (rank == 0)
    engine.load_checkpoint(root, load_module_only=True)
    assert torch.equal(engine.module.buffer, Model(0).buffer)
    if stage:  # DeepSpeed overwrites the checkpoint, but leaves our files
        engine.save_checkpoint(root, "global_step3")
        engine.load_checkpoint(root)


@pytest.mark.parametrize(
    ("stage", "options", "advice"),
    [
        (2, {"algorithm": "pd", "period": 2}, "period=2, shard_group_size=2 in ZeRO stage 2"),
        (0, {"algorithm": "blocks"}, 'algorithm="blocks".* in ZeRO stage 0'),
        pytest.param(3, {"algorithm": "onebit"}, 'algorithm="onebit", shard_group_size=2', marks=long),
        pytest.param(
            2, {"algorithm": "pd", "period": 2, "exact_checkpoints": False}, "period=2, shard_group_size=2", marks=long
        ),
    ],
)
def test_checkpoints_of_other_methods_name_their_options(
    deepspeed_ranks: RankPool, tmp_path: Path, stage: int, options: dict[str, Any], advice: str
) -> None:
    deepspeed_ranks.run(load_other_method, 4, (stage, options, advice, tmp_path))
