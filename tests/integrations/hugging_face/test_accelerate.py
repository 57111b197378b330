"""Accelerate on gloo ranks: agreement with the loopback run, traffic between rounds, resuming and trackers."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils.data import DataLoader

from decent_opt import ConfigError, Decentralized
from decent_opt.monitoring.process import process
from decent_opt.testing import RankPool, run_ranks
from tests.helpers.combinations import each_once
from tests.helpers.training import flat, wait_for
from tests.integrations.hugging_face.environment import Points, diff_of, launched, net, side, table

STEPS, BATCH, PERIOD = 20, 3, 3
PD = {"algorithm": "pd", "period": PERIOD}
SGDM = {"lr": 0.1, "momentum": 0.9}


def train(
    accumulate: int = 1, steps: int = STEPS, clip: float | None = None, scaler: bool = False, **config: Any
) -> tuple[Tensor, Decentralized]:
    """A plain loop; parameters afterwards."""
    from accelerate import Accelerator

    from decent_opt.integrations.accelerate import decentralized, prepare

    accelerator = Accelerator(gradient_accumulation_steps=accumulate)
    if scaler:
        accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=256.0)
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), **SGDM)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 10 * accelerator.num_processes, gamma=0.5)
    loader = DataLoader(Points(steps * accumulate * BATCH * accelerator.num_processes), batch_size=BATCH)
    model, optimizer, loader, schedule = prepare(accelerator, model, optimizer, loader, schedule, config=PD | config)
    for batch in loader:
        with accelerator.accumulate(model):
            accelerator.backward(model(batch).square().mean())
            if clip is not None and accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), clip)
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
    return flat(model), decentralized(optimizer)


def by_hand(rank: int, n: int, accumulate: int, clip: float | None, config: dict[str, Any]) -> Tensor:
    """The same on threads, without any framework: worker k takes batches k, k + n, k + 2 n, ..."""
    model = net()
    optimizer = Decentralized(torch.optim.SGD(model.parameters(), **SGDM), model=model, **PD | config)
    data = Points(STEPS * accumulate * BATCH * n).points.split(BATCH)[rank::n]
    for step in range(STEPS):
        for group in optimizer.param_groups:
            group["lr"] = SGDM["lr"] * 0.5 ** (step // 10)
        for batch in data[step * accumulate : (step + 1) * accumulate]:
            (model(batch).square().mean() / accumulate).backward()
        if clip is not None:
            torch.nn.utils.clip_grad_norm_(model.parameters(), clip)
        optimizer.step()
        optimizer.zero_grad()
    return flat(model)


CELLS: dict[str, dict[str, Any]] = {
    "plain": {},
    "accumulate": {"accumulate": 2},
    "clipped": {"clip": 0.05},
    "scaler": {"scaler": True},
    "warm-up": {"warmup_steps": 5},
    "compressed": {"algorithm": "cpd-paper", "compressor": "topk:share=0.25"},
}


def trained(rank: int, cell: dict[str, Any]) -> Tensor:
    with launched():
        return train(**cell)[0]


@pytest.mark.parametrize(("name", "n"), each_once(list(CELLS), [2, 4]))
def test_the_loop_equals_the_loopback_run(ranks: RankPool, name: str, n: int) -> None:
    cell = CELLS[name]
    config = {key: value for key, value in cell.items() if key not in ("accumulate", "clip", "scaler")}
    here = ranks.run(trained, n, (cell,))
    there = run_ranks(by_hand, n, "loopback", (n, cell.get("accumulate", 1), cell.get("clip"), config))
    for rank in range(n):
        # Both add in the same order but in the average of the warm-up, which is a ring in one and a sum in the other.
        torch.testing.assert_close(here[rank], there[rank], rtol=0, atol=1e-5)
    assert not torch.equal(here[0], here[1])  # the last round was two steps ago


def clipped(rank: int) -> float:
    from accelerate import Accelerator

    from decent_opt.integrations.accelerate import prepare

    with launched():
        accelerator, model = Accelerator(), torch.nn.Linear(100, 100)
        model, optimizer = prepare(accelerator, model, torch.optim.SGD(model.parameters()), config="onebit")
        torch.manual_seed(rank)
        for _ in range(80):
            for p in model.parameters():
                p.grad = torch.randn_like(p)
            accelerator.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
        optimizer.optimizer.close()
        return float(torch.nn.utils.get_total_norm([p.grad for p in model.parameters()]))


def test_gradients_are_clipped_as_for_their_mean(ranks: RankPool) -> None:
    """The mean of two workers' noise is shorter by the root of 2, which `scale_steps` measures within 2 %."""
    assert ranks.run(clipped, 2) == pytest.approx([2**0.5] * 2, rel=0.02)


def example(rank: int, folder: str) -> tuple[float, float, int]:
    """The program of the docs, before and after its diff, on the same data."""
    losses = []
    for sign in "-+":
        names: dict[str, Any] = {"net": net, "points": Points(40 * dist.get_world_size()).points}
        with launched():
            torch.manual_seed(1)
            program = side(diff_of("python-api.md", "Accelerate"), sign).replace('"out"', repr(folder))
            exec(compile(program, "docs/python-api.md", "exec"), names)
        losses.append(float(names["loss"]))
    return losses[0], losses[1], names["optimizer"].optimizer.decent_round


def test_a_plain_loop_changes_by_at_most_three_lines_and_trains(ranks: RankPool, tmp_path: Path) -> None:
    assert sum(line.startswith("+") for line in diff_of("python-api.md", "Accelerate")) <= 3
    results = ranks.run(example, 2, (str(tmp_path),))
    for before, after, rounds in results:
        assert rounds == 2
        assert after == pytest.approx(before, rel=0.05)  # two steps of five small batches from the same start
    assert results[0] == results[1]  # the average is the same model on all ranks


def in_the_environment(rank: int, text: str) -> tuple[int, str]:
    from accelerate import Accelerator

    from decent_opt.integrations.accelerate import decentralized, prepare

    os.environ["DECENT_OPT_CONFIG"] = text
    try:
        with launched():
            model = net()
            _, optimizer = prepare(Accelerator(), model, torch.optim.SGD(model.parameters(), lr=0.1))
    finally:
        del os.environ["DECENT_OPT_CONFIG"]
    group = decentralized(optimizer).param_groups[0]
    return group["period"], group["warmup_steps"]


def test_the_configuration_comes_from_the_environment(ranks: RankPool, tmp_path: Path) -> None:
    file = tmp_path / "decent.json"
    file.write_text(json.dumps({"algorithm": "pd", "period": 7, "warmup_steps": 2}))
    assert ranks.run(in_the_environment, 2, ('{"algorithm": "pd", "period": 5}',)) == [(5, 0)] * 2
    assert ranks.run(in_the_environment, 2, (str(file),)) == [(7, 2)] * 2


def alone(rank: int, folder: str) -> float:
    """Rank 1 begins after rank 0 has done what comes before the round: a hidden wait would be a deadlock."""
    from accelerate import Accelerator, DistributedDataParallelKwargs

    from decent_opt.integrations.accelerate import prepare

    with launched():
        handler = DistributedDataParallelKwargs(find_unused_parameters=True)
        accelerator = Accelerator(gradient_accumulation_steps=2, kwargs_handlers=[handler])
        model = net()
        model.register_parameter("unused", torch.nn.Parameter(torch.ones(3)))
        optimizer = torch.optim.SGD(model.parameters(), **SGDM)
        model, optimizer = prepare(
            accelerator, model, optimizer, config={"algorithm": "pd", "period": 4, "timeout": 60}
        )
        done = Path(folder) / "done"
        if rank == 1:
            wait_for(done)
        for batch in Points(16).points.split(2):
            with accelerator.accumulate(model):
                accelerator.backward(model(batch).square().mean())
                accelerator.clip_grad_norm_(model.parameters(), 1.0)
                if accelerator.sync_gradients and optimizer.optimizer.decent_step == 3 and rank == 0:
                    done.touch()
                optimizer.step()
                optimizer.zero_grad()
        return float(flat(model).sum())


def test_between_rounds_nothing_is_sent(ranks: RankPool, tmp_path: Path) -> None:
    sums = ranks.run(alone, 2, (str(tmp_path),), timeout=60)
    assert sums[0] == sums[1]


def saved_and_resumed(rank: int, folder: str, config: dict[str, Any], cut: int) -> dict[str, bool]:
    """Compare a run that saves a checkpoint midway with a run that resumes from it."""
    from accelerate import Accelerator
    from safetensors.torch import load_file

    from decent_opt.integrations.accelerate import averaged, decentralized, prepare

    total, n = 12, dist.get_world_size()

    def start() -> tuple[Any, ...]:
        accelerator = Accelerator()
        accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=16.0, growth_interval=3)
        model = torch.nn.Sequential(net(), torch.nn.BatchNorm1d(2), torch.nn.Dropout(0.3))
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
        schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.97)
        loader = DataLoader(Points(total * 4 * n), batch_size=4)
        return accelerator, *prepare(
            accelerator, model, optimizer, loader, schedule, config={"algorithm": "pd", "period": 4, **config}
        )

    def run(parts: tuple[Any, ...], steps: range) -> dict[str, Any]:
        accelerator, model, optimizer, loader, schedule = parts
        # Accelerate gives all ranks one generator at the begin of an epoch; that is not what is cut here.
        generator = torch.get_rng_state()
        batches = list(loader)
        torch.set_rng_state(generator)
        for step in steps:
            # An overflow on one rank alone: it skips its update, and its scale is halved.
            bad = float("inf") if (step, rank) == (2, 0) else 1.0
            accelerator.backward(bad * model(batches[step]).square().mean())
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
            if step + 1 == cut and len(steps) == total:
                saves = process.saves
                accelerator.save_state(folder)
                assert process.saves == saves + 1
                with averaged(optimizer):
                    consensus = {k: v.clone() for k, v in accelerator.unwrap_model(model).state_dict().items()}
                if rank == 0:
                    written = load_file(Path(folder) / "model.safetensors")
                    assert consensus.keys() == written.keys()
                    assert all(torch.equal(consensus[name], written[name]) for name in consensus)
        inner = decentralized(optimizer)
        inner.state_dict()  # brings a round in flight into the state
        return {
            "model": [t.clone() for t in model.state_dict().values()],
            "optimizer": torch.cat([v.reshape(-1).double() for e in inner.state.values() for v in e.values()]),
            "groups": [{k: v for k, v in g.items() if k != "params"} for g in inner.param_groups],
            "generator": torch.get_rng_state(),
            "scale": accelerator.scaler.get_scale(),
            "schedule": schedule.state_dict()["last_epoch"],
            "bytes": inner.monitor.sinks[0].values()["decent/bytes_sent"],
        }

    with launched():
        torch.manual_seed(10 + rank)
        whole = run(start(), range(total))
    with launched():
        torch.manual_seed(77)
        parts = start()
        parts[0].load_state(folder)
        resumed = run(parts, range(cut, total))
    same = {"model": all(map(torch.equal, whole["model"], resumed["model"]))}
    same |= {name: torch.equal(whole[name], resumed[name]) for name in ("optimizer", "generator")}
    same |= {name: whole[name] == resumed[name] for name in ("groups", "scale", "schedule", "bytes")}
    return same


@pytest.mark.parametrize(
    ("n", "cut", "config"),
    [
        pytest.param(2, 6, {}, marks=pytest.mark.long),
        (4, 5, {"overlap_steps": 2, "outer_momentum": 0.5}),
        pytest.param(4, 6, {"algorithm": "cpd-paper", "compressor": "sign"}, marks=pytest.mark.long),
    ],
)
def test_resume_bit_exact(ranks: RankPool, tmp_path: Path, n: int, cut: int, config: dict[str, Any]) -> None:
    for same in ranks.run(saved_and_resumed, n, (str(tmp_path), config, cut)):
        assert all(same.values()), same


def tracked(rank: int) -> tuple[list[tuple[int, dict[str, float]]], int, float]:
    from accelerate import Accelerator
    from accelerate.tracking import GeneralTracker, on_main_process

    from decent_opt.integrations.accelerate import decentralized, prepare

    class Memory(GeneralTracker):
        name, requires_logging_directory, tracker = "memory", False, None

        def __init__(self) -> None:
            super().__init__()
            self.seen: list[tuple[int, dict[str, float]]] = []

        @on_main_process
        def log(self, values: dict[str, float], step: int | None = None, **kwargs: Any) -> None:
            assert step is not None
            self.seen.append((step, values))

    with launched():
        memory = Memory()
        accelerator = Accelerator(log_with=memory)
        accelerator.init_trackers("test")
        model = net()
        optimizer = torch.optim.SGD(model.parameters(), **SGDM)
        model, optimizer = prepare(accelerator, model, optimizer, config={"algorithm": "pd", "period": 4})
        for batch in Points(24 * accelerator.num_processes).points.split(3)[rank :: accelerator.num_processes]:
            accelerator.backward(model(batch).square().mean())
            optimizer.step()
            optimizer.zero_grad()
        inner = decentralized(optimizer)
        return memory.seen, inner.monitor.bytes_sent, sum(p.nbytes for p in model.parameters())


def test_trackers_log_every_round(ranks: RankPool) -> None:
    (seen, sent, model_bytes), (nothing, *_) = ranks.run(tracked, 2)
    assert [step for step, _ in seen] == [4, 8]
    assert nothing == []
    last = seen[-1][1]
    assert last["decent/bytes_sent"] == sent
    assert model_bytes * 2 < sent < model_bytes * 2.5  # two rounds to the one neighbour, and headers
    # Of two workers a ring all-reduce sends the model once, at each of 8 steps.
    assert last["decent/compression_ratio"] == pytest.approx(8 * model_bytes / sent)
    assert last["decent/consensus_distance"] > 0


Refusal = Callable[[str], object]


def refusals() -> dict[str, Refusal]:
    """Row of the table in the docs -> what runs into it."""
    from accelerate import Accelerator, DistributedDataParallelKwargs, FullyShardedDataParallelPlugin
    from accelerate.parallelism_config import ParallelismConfig
    from accelerate.utils import DataLoaderConfiguration, DDPCommunicationHookType, DistributedType

    from decent_opt.integrations.accelerate import prepare

    def ours(accelerator: Accelerator, pairs: int = 1, config: Any = "onebit") -> Any:
        models = [net() for _ in range(pairs)]
        optimizers = [torch.optim.SGD(model.parameters(), lr=0.1) for model in models]
        return prepare(accelerator, *models, *optimizers, config=config)

    def on(config: Any = "onebit", **found: Any) -> Any:
        """An accelerator of a kind that cannot be had on these ranks."""
        accelerator = Accelerator()
        for name, value in found.items():
            accelerator.state.__dict__[name] = value
        return ours(accelerator, config=config)

    def dispatched(folder: str) -> object:
        accelerator = Accelerator(dataloader_config=DataLoaderConfiguration(dispatch_batches=True))
        model = net()
        loader = DataLoader(Points(8), batch_size=2)
        return prepare(accelerator, model, torch.optim.SGD(model.parameters(), lr=0.1), loader, config="onebit")

    def twice(folder: str) -> object:
        accelerator = Accelerator()
        return prepare(accelerator, *ours(accelerator))

    def foreign(folder: str) -> None:
        accelerator = Accelerator()
        ours(accelerator)
        accelerator.load_state(folder)

    hook = DistributedDataParallelKwargs(comm_hook=DDPCommunicationHookType.BF16)

    def sharded(version: int, **found: Any) -> Any:
        plugin = FullyShardedDataParallelPlugin(fsdp_version=version)
        return on(
            {"algorithm": "onebit", "shard_group_size": 1},
            distributed_type=DistributedType.FSDP,
            fsdp_plugin=plugin,
            **found,
        )

    return {
        "several CPU processes that Accelerate does not detect": lambda _: on(num_processes=1),
        "the Megatron-LM plugin or XLA": lambda _: on(distributed_type=DistributedType.MEGATRON_LM),
        "tensor, context or sequence parallelism": lambda _: on(
            parallelism_config=ParallelismConfig(tp_size=dist.get_world_size())
        ),
        "an already prepared optimizer": twice,
        "local steps: `DistributedDataParallelKwargs(comm_hook=...)`": lambda _: ours(
            Accelerator(kwargs_handlers=[hook])
        ),
        "local steps: FSDP1": lambda _: sharded(1),
        "local steps: FSDP2 with fp16": lambda _: sharded(2, _mixed_precision="fp16"),
        'local steps: `mixed_precision="fp8"`': lambda _: on("onebit", _mixed_precision="fp8"),
        "local steps: `dispatch_batches=True`, the default for an `IterableDataset`": dispatched,
        "local steps: several models or optimizers in one call": lambda _: ours(Accelerator(), pairs=2),
        "local steps: `load_state` of a plain checkpoint": foreign,
    }


def refused(rank: int, folder: str) -> dict[str, str]:
    messages = {}
    for name in refusals():
        with launched():
            try:
                refusals()[name](folder)
            except ConfigError as error:
                messages[name] = str(error)
    return messages


def test_unsupported_setup_raises_with_advice(ranks: RankPool, tmp_path: Path) -> None:
    messages, others = ranks.run(refused, 2, (str(tmp_path),))
    assert messages == others
    advice = table("../integrations/README.md", "Accelerate settings")
    assert list(messages) == list(advice)
    for name, message in messages.items():
        assert all(part in message for part in advice[name]), (name, message)
        if name.startswith("local steps:") and "several models" not in name:
            assert '"allreduce"' in message, (name, message)


def test_one_process_matches_plain_training() -> None:
    from accelerate import Accelerator
    from accelerate.state import AcceleratorState, GradientState

    from decent_opt.integrations.accelerate import prepare

    results = []
    for way in (Accelerator.prepare, prepare):
        AcceleratorState._reset_state(True)
        GradientState._reset_state()
        accelerator = Accelerator(cpu=True)
        model = net()
        model, optimizer = way(accelerator, model, torch.optim.SGD(model.parameters(), **SGDM))
        for batch in Points(24).points.split(3):
            accelerator.backward(model(batch).square().mean())
            optimizer.step()
            optimizer.zero_grad()
        results.append(flat(model))
    AcceleratorState._reset_state(True)
    assert torch.equal(*results)
