"""What scripts with their own loop saved with local steps resumes from the average, or with local steps if they ask.

Version 0.7.0 wrote `own_loops/` by running this file: unchanged scripts under the launcher, on two hosts of two ranks.
A host's gradient does not depend on the weights, so Adam's moments are known in closed form. A resumed run takes one
step with a gradient of zero, which therefore shows the moments and the step count that it has loaded.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from decent_opt import ConfigError, checkpoint, decentralize
from decent_opt.checkpoint.export import export
from decent_opt.testing import RankPool, seeded
from tests.helpers.own_layout import launcher
from tests.integrations.hugging_face.environment import launched

pytest.importorskip("deepspeed")
pytestmark = pytest.mark.timeout(300)

FOLDER = Path(__file__).with_name("own_loops")
STEPS, RATE, SIZES = 6, 0.01, (13, 6)
CPD = {"algorithm": "cpd", "period": 4}
ALLREDUCE, SPARSE = {"algorithm": "allreduce"}, {"algorithm": "sparse"}
# Rounding of float32 weights near 1. Moments of one host instead of their mean move a step by about 1e-3.
TOLERANCE = 1e-6


class Model(nn.Module):
    def __init__(self, seed: int) -> None:
        super().__init__()
        with seeded(seed):
            self.x, self.y = map(nn.Parameter, torch.randn(sum(SIZES)).split_with_sizes(SIZES))
        for parameter in self.parameters():
            parameter.data = parameter.data.clone()

    def forward(self, slope: Tensor) -> Tensor:
        return torch.cat([self.x, self.y]) @ slope


def gradient(host: int, step: int) -> Tensor:
    return torch.randn(sum(SIZES), generator=torch.Generator().manual_seed(2 * step + host))


def adam(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), lr=RATE, weight_decay=0.0)


def expected_step(hosts: tuple[int, ...]) -> Tensor:
    """Return Adam's step for a gradient of zero, from the mean of these hosts' moments."""
    gradients = torch.stack([torch.stack([gradient(host, step) for step in range(STEPS)]) for host in hosts])
    ages = torch.arange(STEPS, 0, -1)
    first = 0.1 * 0.9**ages @ gradients.mean(0) / (1 - 0.9 ** (STEPS + 1))
    second = 0.001 * 0.999**ages @ gradients.square().mean(0) / (1 - 0.999 ** (STEPS + 1))
    return -RATE * first / (second.sqrt() + 1e-8)


class Script(NamedTuple):
    """A script's model and plain optimizer, what takes a step, saves and loads, and a way to get its `Worker`."""

    module: nn.Module
    optimizer: torch.optim.Optimizer
    step: Callable[[Tensor], None]
    save: Callable[[Path], object]
    load: Callable[[Path], object]
    worker: Callable[[], Any]


def stepping(model: nn.Module, optimizer: Any, backward: Any = Tensor.backward) -> Callable[[Tensor], None]:
    def step(slope: Tensor) -> None:
        backward(model(slope))
        optimizer.step()
        optimizer.zero_grad()

    return step


def ddp(name: str, module: nn.Module, asks: bool) -> Script:
    """State dicts in the first rank's file, or in one file per rank."""
    base = adam(module)
    own = dist.get_rank() if name == "ddp_per_rank" else 0

    def load(folder: Path) -> None:
        for target, state in zip((module, optimizer), torch.load(folder / f"{own}.pt"), strict=True):
            target.load_state_dict(state)

    def save(folder: Path) -> None:
        dist.barrier()
        if dist.get_rank() == own:
            torch.save([module.state_dict(), optimizer.state_dict()], folder / f"{own}.pt")

    optimizer = base
    if name == "ddp_loaded_first":
        load(FOLDER / "ddp")
    model = DistributedDataParallel(module)
    if asks:
        optimizer = decentralize(model, base)
    loads = load if name != "ddp_loaded_first" else lambda _: None
    return Script(module, base, stepping(model, optimizer), save, loads, lambda: optimizer.rounds)


def accelerate(name: str, module: nn.Module, asks: bool) -> Script:
    from accelerate import Accelerator, DeepSpeedPlugin, FullyShardedDataParallelPlugin

    from decent_opt.integrations.accelerate import decentralized, prepare

    plugin: dict[str, Any] = {}
    if "fsdp" in name:
        plugin["fsdp_plugin"] = FullyShardedDataParallelPlugin(fsdp_version=2)
    elif "zero" in name:
        plugin["deepspeed_plugin"] = DeepSpeedPlugin(hf_ds_config=zero_settings(name))
    accelerator = Accelerator(**plugin)
    before, after = nn.Linear(1, 2), nn.Linear(1, 3)  # A wrong file would not fit their shapes.
    accelerator.register_for_checkpointing(before)
    base = adam(module)
    model, optimizer = prepare(accelerator, module, base) if asks else accelerator.prepare(module, base)
    accelerator.register_for_checkpointing(after)

    def save(folder: Path) -> None:
        accelerator.wait_for_everyone()
        if accelerator.is_main_process or name != "accelerate_alone":
            accelerator.save_state(str(folder))

    def load(folder: Path) -> None:
        if name == "accelerate_state_dicts":
            for target, state in zip((module, optimizer), torch.load(folder / f"{dist.get_rank()}.pt"), strict=True):
                target.load_state_dict(state)
        else:
            accelerator.load_state(str(folder))

    def worker() -> Any:
        return model.decent.rounds if "zero" in name else decentralized(optimizer).rounds

    return Script(module, base, stepping(model, optimizer, accelerator.backward), save, load, worker)


def zero_settings(name: str) -> dict[str, Any]:
    stage = int(name.partition("zero")[2][0])
    sharding = {"stage": stage, "reduce_bucket_size": 10**4, "stage3_param_persistence_threshold": 0}
    return {"train_micro_batch_size_per_gpu": 1, "gradient_clipping": 0.0, "zero_optimization": sharding}


def zero(name: str, module: nn.Module, asks: bool) -> Script:
    import deepspeed

    from decent_opt.integrations.deepspeed import initialize

    base = adam(module)
    engine = (initialize if asks else deepspeed.initialize)(model=module, optimizer=base, config=zero_settings(name))[0]

    def step(slope: Tensor) -> None:
        engine.backward(engine(slope))
        engine.step()

    return Script(module, base, step, engine.save_checkpoint, engine.load_checkpoint, lambda: engine.decent.rounds)


@contextmanager
def running(name: str, options: dict[str, Any], asks: bool = False, seed: int = 1) -> Iterator[Script]:
    from tests.integrations.deepspeed.small_deepspeed import ready
    from tests.integrations.hugging_face.sharded_trainer import as_on_gpus

    ready()  # An earlier engine's shard groups would also apply to FSDP2.
    engine = next((engine for engine in ("fsdp", "zero") if engine in name), None)
    start = {"ddp": ddp, "acc": accelerate, "zer": zero}[name[:3]]
    with launched() if engine is None else as_on_gpus(engine), launcher(**options):
        yield start(name, Model(seed), asks)


def weights_of(script: Script) -> Tensor:
    from tests.integrations.hugging_face.sharded_trainer import whole_weights

    return torch.cat(list(whole_weights(script.module).values()))


def own_keys(optimizer: torch.optim.Optimizer) -> set[str]:
    keys = {key for entries in (*optimizer.state.values(), *optimizer.param_groups) for key in entries}
    return {key for key in keys if key.startswith("decent") or key == "period"}


def write(rank: int, name: str, folder: Path, asks: bool = False) -> list[float]:
    """Train, save, and return this rank's weights."""
    options = CPD | {"exact_checkpoints": not name.endswith("_average")}
    with running(name, options, asks, seed=0) as script:
        for step in range(STEPS):
            script.step(gradient(rank // 2, step))
        if not asks:
            dist.barrier()  # The launcher of 0.7.0 averaged the replicas here.
        script.save(folder)
        dist.barrier()
        return weights_of(script).tolist()


STORED = ["ddp", "ddp_per_rank", "accelerate", "accelerate_average", "accelerate_alone", "accelerate_fsdp"]
STORED += ["accelerate_fsdp_average", "accelerate_zero2", "zero0", "zero1", "zero2"]
FILES_OF = {"ddp_loaded_first": "ddp", "accelerate_state_dicts": "ddp_per_rank"}
SAVED_BY_FIRST_RANK = {"ddp", "ddp_loaded_first", "accelerate_alone"}


def stored(name: str, scratch: Path) -> tuple[Path, Tensor]:
    """Return a copy of a checkpoint, and the average of its weights."""
    name = FILES_OF.get(name, name)
    folder = shutil.copytree(FOLDER / name, scratch / name)
    if "zero" in name:
        weights = torch.load(next(folder.glob("*/mp_rank_00_model_states.pt")), weights_only=False)["module"]
    elif "accelerate" in name:
        weights = load_file(export(folder, scratch / "exported"))
    else:
        weights = torch.load(folder / "0.pt")[0]
    return folder, torch.cat([weights["x"], weights["y"]]).detach()


def resume(rank: int, name: str, options: dict[str, Any], folders: list[Path], asks: bool = False) -> list[Tensor]:
    """Return the weights after loading and after one step."""
    with running(name, options, asks) as script, mock.patch("decent_opt.config.method.warn_for_job") as warn:
        script.load(folders[rank // 2 % len(folders)])
        loaded = weights_of(script)
        script.step(torch.zeros(sum(SIZES)))
        assert not own_keys(script.optimizer)
        assert warn.call_count == 1
        return [loaded, weights_of(script)]


def check_resumed(results: list[list[Tensor]], weights: Tensor, hosts: tuple[int, ...] = (0, 1)) -> None:
    for loaded, stepped in results:
        torch.testing.assert_close(loaded, weights, rtol=0, atol=TOLERANCE)
        torch.testing.assert_close(stepped, weights + expected_step(hosts), rtol=0, atol=TOLERANCE)
        assert torch.equal(stepped, results[0][1])


CASES = [(name, {}) for name in (*STORED, *FILES_OF)]
CASES += [(name, SPARSE) for name in ("ddp_per_rank", "accelerate", "accelerate_fsdp", "zero0", "zero2")]
CASES += [(name, {"shard_group_size": 2}) for name in ("accelerate_fsdp", "zero1")]


@pytest.mark.parametrize(("name", "options"), CASES, ids=str)
def test_unchanged_script_resumes_from_average(
    deepspeed_ranks: RankPool, tmp_path: Path, name: str, options: dict[str, Any]
) -> None:
    folder, weights = stored(name, tmp_path)
    results = deepspeed_ranks.run(resume, 4, (name, options, [folder]))
    check_resumed(results, weights, (0,) if name in SAVED_BY_FIRST_RANK else (0, 1))


@pytest.mark.parametrize("name", ["accelerate", "accelerate_fsdp", "zero2"])
def test_fewer_ranks_resume_from_average(deepspeed_ranks: RankPool, tmp_path: Path, name: str) -> None:
    folder, weights = stored(name, tmp_path)
    check_resumed(deepspeed_ranks.run(resume, 2, (name, ALLREDUCE, [folder])), weights)


@pytest.mark.parametrize("name", ["accelerate", "accelerate_fsdp", "zero0", "zero2", "zero3", "zero2_average"])
def test_named_method_averages_differing_replicas_on_separate_disks(
    deepspeed_ranks: RankPool, tmp_path: Path, name: str
) -> None:
    folders = [tmp_path / "first", tmp_path / "second"]
    weights = torch.tensor(deepspeed_ranks.run(write_on_own_disk, 4, (name, folders)))
    assert name == "accelerate" or not torch.equal(weights[0], weights[2])
    check_resumed(deepspeed_ranks.run(resume, 4, (name, ALLREDUCE, folders, True)), weights.mean(0))


def write_on_own_disk(rank: int, name: str, folders: list[Path]) -> list[float]:
    return write(rank, name, folders[rank // 2], asks=True)


def resume_local_steps(rank: int, name: str, options: dict[str, Any], folder: Path) -> Tensor:
    with running(name, options, asks=True) as script:
        script.load(folder)
        loaded = weights_of(script)
        for step in range(STEPS, STEPS + 4):
            script.step(gradient(rank // 2, step))
        worker = script.worker()
        assert (worker.config.algorithm, worker.config.period) == ("cpd", 4)
        assert worker.group["decent_step"] == STEPS + 4
        assert {int(entries["step"]) for entries in worker.optimizer.state.values()} == {STEPS + 4}
        worker.finish_round()
        return loaded


EDITED = [(name, {"algorithm": "cpd"}) for name in ("ddp", "accelerate", "accelerate_fsdp", "zero2")]
EDITED += [(name, {}) for name in ("ddp_loaded_first", "accelerate_alone", "zero0")]


@pytest.mark.parametrize(("name", "options"), EDITED, ids=str)
def test_script_that_asks_keeps_local_steps(
    deepspeed_ranks: RankPool, tmp_path: Path, name: str, options: dict[str, Any]
) -> None:
    folder, weights = stored(name, tmp_path)
    for loaded in deepspeed_ranks.run(resume_local_steps, 4, (name, options, folder)):
        torch.testing.assert_close(loaded, weights, rtol=0, atol=TOLERANCE)


def with_gossip_hook(rank: int) -> None:
    from decent_opt.integrations.ddp import GossipState, gossip_hook

    with launcher():
        module = Model(1)
        optimizer = adam(module)
        for target, state in zip((module, optimizer), torch.load(FOLDER / "ddp_per_rank" / f"{rank}.pt"), strict=True):
            target.load_state_dict(state)
        model = DistributedDataParallel(module)
        gossip = GossipState(optimizer, ddp=model)
        model.register_comm_hook(gossip, gossip_hook)
        stepping(model, optimizer)(gradient(rank // 2, STEPS))
        assert optimizer.param_groups[0]["decent_step"] == STEPS + 1
        gossip.rounds.close()


def test_gossip_hook_keeps_loaded_state(deepspeed_ranks: RankPool) -> None:
    deepspeed_ranks.run(with_gossip_hook, 4)


def with_own_checkpoint(rank: int, options: dict[str, Any], folder: Path) -> list[Tensor]:
    def start(seed: int, options: dict[str, Any]) -> tuple[nn.Module, Any]:
        model = DistributedDataParallel(Model(seed))
        return model, decentralize(model, adam(model), **options)

    model, optimizer = start(0, CPD)
    for step in range(STEPS):
        stepping(model, optimizer)(gradient(rank // 2, step))
    checkpoint.save(folder, model=model, optimizer=optimizer)
    optimizer.close()
    saved = nn.utils.parameters_to_vector(model.parameters()).detach()
    model, optimizer = start(1, options)
    checkpoint.load(folder, model=model, optimizer=optimizer)
    assert optimizer.decent_step == STEPS
    assert not own_keys(optimizer)
    loaded = nn.utils.parameters_to_vector(model.parameters()).detach()
    stepping(model, optimizer)(torch.zeros(sum(SIZES)))
    optimizer.close()
    return [saved, loaded, nn.utils.parameters_to_vector(model.parameters()).detach()]


@pytest.mark.parametrize("options", [ALLREDUCE, SPARSE, {"bits": 2}], ids=str)
def test_checkpoint_load_averages_for_named_method(ranks: RankPool, tmp_path: Path, options: dict[str, Any]) -> None:
    results = ranks.run(with_own_checkpoint, 4, (options, tmp_path))
    check_resumed([own[1:] for own in results], torch.stack([own[0] for own in results]).mean(0))


def with_stale_replica(rank: int, name: str, folder: Path) -> None:
    with running(name, ALLREDUCE) as script, pytest.raises(ConfigError, match="must come from one save"):
        script.load(folder)


@pytest.mark.parametrize("name", ["zero0", "zero2"])
def test_replicas_of_different_saves_raise(deepspeed_ranks: RankPool, tmp_path: Path, name: str) -> None:
    folder, _ = stored(name, tmp_path)
    file = folder / "replica-1" / f"global_step{STEPS}" / "mp_rank_00_model_states.pt"
    torch.save(torch.load(file, weights_only=False) | {"global_steps": 1}, file)
    deepspeed_ranks.run(with_stale_replica, 4, (name, folder))


if __name__ == "__main__":
    with RankPool(timeout=300, preload=["tests.integrations.hugging_face.sharded_trainer", "deepspeed"]) as writers:
        for one in STORED:
            (FOLDER / one).mkdir(parents=True)
            writers.run(write, 4, (one, Path(os.path.relpath(FOLDER / one))))  # torch stores the path in `.metadata`
    for unused in (*FOLDER.rglob("*.py"), *FOLDER.rglob("random_states_*")):
        unused.unlink()
