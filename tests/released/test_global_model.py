"""Runs that had a global model continue as `onebit`, from their replicas' average and with their optimizer state.

Version 0.6.0 wrote `global_model/` by running this file. The gradients are a small constant plus noise of variance 1,
so a worker's own second moment is near 1, and that of the mean gradient of n workers near 1 / n.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from decent_opt import ConfigError, DecentConfig, Decentralized, checkpoint, decentralize
from decent_opt._upgrades import RETIRED_GROUP_KEYS, RETIRED_KEYS
from decent_opt.testing import RankPool

FOLDER = Path(__file__).with_name("global_model")
STEPS, MORE, RATE, SIZE = 272, 32, 0.001, 128  # Two workers scaled their second moments fully after 256 steps.


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.x = nn.Parameter(torch.ones(SIZE))
        self.y = nn.Parameter(torch.ones(SIZE))

    def forward(self, worker: int, step: int) -> Tensor:
        noise = torch.randn(2, SIZE, generator=torch.Generator().manual_seed(100 * step + worker))
        return (torch.stack([self.x, self.y]) * (noise + 0.1)).sum()


class Run(NamedTuple):
    """A model that trains: its `Worker`, and what takes a step, saves and loads."""

    module: Model
    rounds: Any
    step: Callable[[int], None]
    save: Callable[[Path], object]
    load: Callable[[Path], object]


def adamw(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), lr=RATE, weight_decay=0.0)


def sgd(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=RATE / 10, momentum=0.9)


def in_checkpoint(module: Model, model: nn.Module, optimizer: Any, exact: bool = True) -> Run:
    def step(number: int) -> None:
        optimizer.zero_grad()
        model(optimizer.rounds.transport.rank, number).backward()
        optimizer.step()

    def save(folder: Path) -> None:
        checkpoint.save(folder, model=model, optimizer=optimizer, exact=exact)

    return Run(module, optimizer.rounds, step, save, lambda at: checkpoint.load(at, model=model, optimizer=optimizer))


def plain(options: dict[str, Any], base: Any = adamw, exact: bool = True) -> Run:
    model = Model()
    return in_checkpoint(model, model, Decentralized(base(model), model=model, **options), exact)


def state_dicts(options: dict[str, Any]) -> Run:
    model = Model()
    optimizer = Decentralized(adamw(model), model=model, **options)

    def save(folder: Path) -> None:
        torch.save((model.state_dict(), optimizer.state_dict()), folder / f"{dist.get_rank()}.pt")

    def load(folder: Path) -> None:
        weights, state = torch.load(folder / f"{dist.get_rank()}.pt")
        optimizer.load_state_dict(state)
        optimizer.load_state_dict(state)  # The first call must not have changed it.
        model.load_state_dict(weights)

    return in_checkpoint(model, model, optimizer)._replace(save=save, load=load)


def pickled(options: dict[str, Any]) -> Run:
    file = FOLDER / "pickled" / f"{dist.get_rank()}.pt"
    model = Model()
    if options:
        optimizer = Decentralized(adamw(model), **options)
    else:
        optimizer = torch.load(file, weights_only=False)
        model.x, model.y = optimizer.param_groups[0]["params"]
    run = in_checkpoint(model, model, optimizer)
    return run._replace(save=lambda _: torch.save(optimizer, file), load=lambda _: None)


def shard_state(options: dict[str, Any]) -> Run:
    from decent_opt.communication.hosts import host_groups

    groups = host_groups(2)
    model = DistributedDataParallel(Model(), process_group=groups.intra_node)
    optimizer = decentralize(model, adamw(model), hosts=groups, **{**ONEBIT, **options}, shard_state=True)
    return in_checkpoint(model.module, model, optimizer)


def fsdp(options: dict[str, Any]) -> Run:
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    model = Model()
    fully_shard(model, mesh=mesh["shard"])
    return in_checkpoint(model, model, decentralize(model, adamw(model), mesh=mesh, **{**ONEBIT, **options}))


def zero(stage: int) -> Callable[[dict[str, Any]], Run]:
    def start(options: dict[str, Any]) -> Run:
        from decent_opt.integrations.deepspeed import initialize
        from tests.integrations.deepspeed.small_deepspeed import ready

        ready()
        model = Model()
        config = {
            "train_micro_batch_size_per_gpu": 1,
            "gradient_clipping": 0.0,
            "zero_optimization": {"stage": stage, "reduce_bucket_size": 10**4},
            "decent_opt": {**ONEBIT, **options, "shard_group_size": 2 if stage else None},
        }
        engine = initialize(model=model, optimizer=adamw(model), config=config)[0]

        def step(number: int) -> None:
            engine.backward(engine(engine.decent.rounds.transport.rank, number))
            engine.step()

        return Run(model, engine.decent.rounds, step, engine.save_checkpoint, engine.load_checkpoint)

    return start


ONEBIT = {"algorithm": "onebit"}
COMMON = {"algorithm": "cpd", "topology": "common", "period": 1}
IN_PARTS = {**COMMON, "period": 4, "parts": 4}
# Each has four ranks, and these options when it is saved.
RUNS: dict[str, tuple[Callable[[dict[str, Any]], Run], dict[str, Any]]] = {
    "adamw": (plain, ONEBIT),
    "average": (lambda options: plain(options, exact=False), ONEBIT),
    "sgd": (lambda options: plain(options, sgd), ONEBIT),
    "owner_momentum": (plain, {**IN_PARTS, "compressor": "sign:chunk=256,gain=1.2", "owner_momentum": 0.45}),
    "argmax": (plain, {**COMMON, "compressor": "argmax", "outer_rate": 1.75}),
    "state_dicts": (state_dicts, {**ONEBIT, "waiting_rounds": 2}),
    "pickled": (pickled, {**COMMON, "gamma": 1.0, "averaged_moment": True, "momentum_pull": 0.4}),
    "shard_state": (shard_state, ONEBIT),
    "fsdp": (fsdp, ONEBIT),
    "zero0": (zero(0), ONEBIT),
    "zero2": (zero(2), ONEBIT),
    # With other optimizers, `onebit` had no global model, and every rank was a worker.
    "rmsprop": (lambda options: plain(options, lambda m: torch.optim.RMSprop(m.parameters(), lr=RATE)), ONEBIT),
}


def trained(run: Run) -> Tensor:
    """Return the weights, or the shard of them, that this rank exchanges."""
    return torch.cat([p.detach().flatten() for p in run.rounds.replica.trainable().values()])


def average(run: Run) -> list[float]:
    with run.rounds.averaged():
        return trained(run).tolist()


def write(rank: int, name: str) -> dict[str, list[float]]:
    start, options = RUNS[name]
    with mock.patch.dict(os.environ, GROUP_RANK=str(rank // 2)):
        run = start(options)
    for step in range(STEPS):
        run.step(step)
    run.save(FOLDER / name)
    saved = average(run)  # with the pending corrections and the reducers' residuals
    for step in range(STEPS, STEPS + MORE):
        run.step(step)
    return {"saved": saved, "end": average(run)}


def resume(rank: int, name: str, options: dict[str, Any]) -> dict[str, Any]:
    with mock.patch.dict(os.environ, GROUP_RANK=str(rank // 2)):
        run = RUNS[name][0](options)
        run.load(FOLDER / name)
    states = [run.rounds.optimizer.state[p] for p in run.rounds.replica.trainable().values()]
    moments = [state["exp_avg_sq"].mean() / (1 - 0.999**STEPS) for state in states if "exp_avg_sq" in state]
    found = {"saved": average(run), "moments": [float(moment) for moment in moments]}
    for step in range(STEPS, STEPS + MORE):
        run.step(step)
    keys = {key for entries in (*states, *run.rounds.optimizer.param_groups) for key in entries}
    return found | {
        "end": average(run),
        "keys": keys,
        "config": run.rounds.config,
        "step": run.rounds.group["decent_step"],
    }


def stored(name: str, when: str) -> Tensor:
    return torch.load(FOLDER / "averages.pt")[name][when]


def distance(first: Any, second: Tensor) -> float:
    """Return a root mean square distance, in units of the learning rate."""
    return float((torch.as_tensor(first) - second).square().mean().sqrt()) / RATE


CASES = [(name, 4, {}) for name in RUNS if name != "rmsprop"]
CASES += [("adamw", 4, ONEBIT), ("adamw", 2, {}), ("adamw", 3, ONEBIT), ("owner_momentum", 3, {})]


@pytest.mark.parametrize(("name", "size", "options"), CASES, ids=str)
def test_run_continues_as_onebit(name: str, size: int, options: dict[str, Any], request: pytest.FixtureRequest) -> None:
    if name.startswith("zero"):
        pytest.importorskip("deepspeed")
    pool = request.getfixturevalue("deepspeed_ranks" if name.startswith(("zero", "fsdp", "shard")) else "ranks")
    results = pool.run(resume, size, (name, options))
    found = results[0]

    # The dropped corrections are the error of one message. The old method moved about 7 units in MORE steps.
    saved, end = stored(name, "saved"), stored(name, "end")
    assert distance(found["saved"], saved) < (2 if name in ("argmax", "owner_momentum") else 0.5)
    assert found["moments"] == pytest.approx([1] * len(found["moments"]), rel=0.1)  # the variance of a local gradient
    assert found["moments"] or name == "sgd"
    # The steps keep their length, apart from the first few, in which `scale_steps` measures its factor.
    assert 0.7 < distance(found["end"], saved) / distance(end, saved) < 1.15

    kept = {key: value for key, value in RUNS[name][1].items() if key in ("period", "parts") or value == "argmax"}
    assert found["config"] == DecentConfig(**ONEBIT, **kept, **found["config"].model_dump(include={"shard_state"}))
    assert found["step"] == STEPS + MORE
    assert not {key for result in results for key in result["keys"]} & {*RETIRED_KEYS, *RETIRED_GROUP_KEYS}


def test_run_that_gossiped_by_rank_continues_exactly(ranks: RankPool) -> None:
    found = ranks.run(resume, 4, ("rmsprop", ONEBIT))[0]
    torch.testing.assert_close(torch.tensor(found["end"]), stored("rmsprop", "end"), rtol=0, atol=1e-5)


def test_second_moments_stay_if_the_program_corrects_them(ranks: RankPool) -> None:
    found = ranks.run(resume, 4, ("adamw", {**ONEBIT, "averaged_moment": True}))[0]
    assert found["moments"] == pytest.approx([0.25] * 2, rel=0.25)


@pytest.mark.parametrize(
    "option",
    [{"topology": "common"}, {"momentum_pull": 0}, {"outer_rate": 2}, {"owner_momentum": 0.5}, {"waiting_rounds": 4}],
    ids=str,
)
def test_removed_option_names_its_replacement(option: dict[str, Any]) -> None:
    message = rf'^{next(iter(option))}=\S+ no longer exists; remove it and use algorithm="onebit"'
    with pytest.raises(ConfigError, match=message):
        DecentConfig(algorithm="cpd", **option)


if __name__ == "__main__":
    averages = {}
    with RankPool(timeout=300) as writers:
        for one in RUNS:
            (FOLDER / one).mkdir(parents=True)
            averages[one] = {when: torch.tensor(x) for when, x in writers.run(write, 4, (one,))[0].items()}
    torch.save(averages, FOLDER / "averages.pt")
