"""`decent_opt.enable`. Like Ray's workers, a pool's ranks have imported the frameworks and joined a process group."""

from __future__ import annotations

import gc
import os
import sys
import time
import weakref
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stderr
from copy import deepcopy
from importlib.util import find_spec
from io import StringIO
from pathlib import Path
from typing import Any
from unittest import mock

import networkx as nx
import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel as DDP

from decent_opt import ConfigError, DecentConfig, Disagreement, decentralize, enable
from decent_opt.config.merge import merge
from decent_opt.launcher import process_group
from decent_opt.launcher.install import is_installed
from decent_opt.monitoring.announcements import launcher_usage
from decent_opt.testing import RankPool
from tests.helpers.ports import reserve_port
from tests.helpers.training import flat
from tests.integrations.ddp.small_ddp import batch, net, sgd, train
from tests.launcher.commands import RUN_LINE
from tests.recipes.launching import run

NOTEBOOK = str(Path(__file__).parent / "scripts" / "notebook.py")
PROCESSES = str(Path(__file__).parent / "scripts" / "processes.py")
FORKS_RUN_EXIT_HANDLERS = sys.version_info >= (3, 13)
BANNER = "2 ranks average their gradients with the {}-bit all-reduce"
OPTIONS = {"bits": 3, "host_size": 1}


@pytest.fixture
def new_ranks() -> Iterator[RankPool]:
    """Yield ranks for one test, because `enable` lasts until its process ends."""
    with RankPool(timeout=90, patience=5) as pool:
        yield pool


def with_ddp(rank: int, folder: Path) -> None:
    def update() -> torch.Tensor:
        model = DDP(net())
        train(model, sgd(model), rank, range(2))
        return flat(model) - flat(net())

    plain = update()
    enable(OPTIONS)
    assert 0.005 < (update() - plain).norm() / plain.norm() < 0.3  # The error of a 3-bit quantizer is 0.19.


def with_fsdp(rank: int, folder: Path) -> None:
    namespace: dict[str, Any] = {}  # The globals of a function that was pickled by value.
    exec("from torch.distributed.fsdp import fully_shard as shard", namespace)
    enable(OPTIONS)
    model = namespace["shard"](net(), mesh=dist.init_device_mesh("cpu", (2,)))
    train(model, sgd(model), rank, range(2))


def with_deepspeed(rank: int, folder: Path) -> None:
    from deepspeed import initialize, ops

    ops.__compatible_ops__["deepspeed_shm_comm"] = False  # Compiling it takes minutes.
    enable(OPTIONS)
    model = net()
    config = {"train_micro_batch_size_per_gpu": 5, "zero_optimization": {"stage": 2, "reduce_bucket_size": 10_000}}
    engine = initialize(model=model, optimizer=torch.optim.AdamW(model.parameters()), config=config)[0]
    engine.backward(engine(batch(rank, 0)).square().mean())
    engine.step()


def with_accelerate(rank: int, folder: Path) -> None:
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    enable(OPTIONS)
    model = net()
    train(*accelerator.prepare(model, sgd(model)), rank, range(2))


def with_transformers(rank: int, folder: Path) -> None:
    from transformers import Trainer, TrainingArguments

    class Custom(Trainer):
        def compute_loss(self, model: Any, inputs: Any, **_: Any) -> torch.Tensor:
            return model(**inputs).square().mean()

    arguments = TrainingArguments(str(folder), max_steps=2, use_cpu=True, report_to=[], save_strategy="no")
    enable(OPTIONS)
    Custom(net(), arguments, train_dataset=[{"x": x} for x in batch(0, 0)]).train()


def as_ray_worker(rank: int, framework: str, folder: Path) -> str:
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", OMP_NUM_THREADS="1")
    with redirect_stderr(StringIO()) as messages, ThreadPoolExecutor(1) as thread:
        thread.submit(globals()[f"with_{framework}"], rank, folder).result()
    return messages.getvalue()


@pytest.mark.parametrize(
    "framework",
    [
        "ddp",
        "fsdp",
        "deepspeed",
        *(pytest.param(name, marks=pytest.mark.long) for name in ("accelerate", "transformers")),
    ],
)
def test_after_the_imports_and_the_process_group(new_ranks: RankPool, framework: str, tmp_path: Path) -> None:
    if framework not in ("ddp", "fsdp") and find_spec(framework) is None:
        pytest.skip(f"{framework} is not installed")
    first, second = new_ranks.run(as_ray_worker, 2, (framework, tmp_path))
    assert first.count(BANNER.format(3)) == 1, first
    assert RUN_LINE.search(first)  # It follows the first step that was sent through us.
    assert "decent-opt:" not in second


def repeated(rank: int, file: Path) -> None:
    for config, bits in ((file, 2), (None, 2), ({}, 4), ('{"bits": 3}', 3), (str(file), 2), (DecentConfig(bits=3), 3)):
        enable(config)
        assert merge().bits == bits
    assert launcher_usage().spell(bits=2) == """decent_opt.enable('{"bits": 2}')"""
    model = DDP(net())
    enable()
    enable({"bits": 3})
    with pytest.raises(ConfigError, match=r"can only change .* a DistributedDataParallel model already exists"):
        enable("onebit")
    assert merge().bits == 3
    with redirect_stderr(StringIO()) as messages:
        enable("lossless")
    assert ("may keep the earlier one" in messages.getvalue()) == (rank == 0)
    del model
    enable("onebit")
    model = DDP(net())
    with redirect_stderr(StringIO()) as messages:
        train(model, decentralize(model, sgd(model)), rank, range(3))
    assert ("CPD-SGDM" in messages.getvalue()) == (rank == 0)


def test_later_calls_keep_or_replace_the_options(new_ranks: RankPool, tmp_path: Path) -> None:
    (tmp_path / "run.json").write_text('{"bits": 2}', "utf-8")
    new_ranks.run(repeated, 2, (tmp_path / "run.json",))


def sweep(rank: int, framework: str, folder: Path) -> list[str]:
    messages = []
    for bits in (3, 2):
        with mock.patch.dict(OPTIONS, bits=bits):
            messages.append(as_ray_worker(rank, framework, folder))
    return messages


@pytest.mark.long
@pytest.mark.parametrize("framework", ["fsdp", "deepspeed", "accelerate", "transformers"])
def test_the_next_trial_may_have_other_options(new_ranks: RankPool, framework: str, tmp_path: Path) -> None:
    if framework != "fsdp" and find_spec(framework) is None:
        pytest.skip(f"{framework} is not installed")
    first, second = new_ranks.run(sweep, 2, (framework, tmp_path))[0]
    assert BANNER.format(3) in first
    assert BANNER.format(2) in second


def parameters_after_a_trial(rank: int, framework: str, folder: Path) -> int:
    as_ray_worker(rank, framework, folder)
    for _ in range(3):  # DDP's reducer and weak tables release their objects only when they are collected themselves.
        gc.collect()
    return sum(type(item) in (torch.nn.Parameter, torch.nn.Linear) for item in gc.get_objects())


@pytest.mark.long
@pytest.mark.parametrize("framework", ["ddp", "fsdp", "accelerate", "transformers"])
def test_a_trial_frees_its_model(new_ranks: RankPool, framework: str, tmp_path: Path) -> None:
    assert new_ranks.run(parameters_after_a_trial, 2, (framework, tmp_path)) == [0, 0]


def trials_with_local_steps(rank: int) -> None:
    gc.disable()
    for options in ({"algorithm": "onebit"}, {"algorithm": "pd", "period": 2, "warmup_steps": 2, "overlap_steps": 1}):
        enable({**options, "timeout": 20})
        gc.freeze()  # Otherwise each collection visits all of torch.
        module = net()
        for ending in ("step", "load", "average"):
            model = DDP(module)
            optimizer = decentralize(model, sgd(model))
            train(model, optimizer, rank, range(2))
            saved = deepcopy(optimizer.state_dict())
            train(model, optimizer, rank, range(2, 5))
            if ending != "step":
                optimizer.consensus_()
            if ending == "load":
                optimizer.load_state_dict(saved)
            del model, optimizer
        weight = weakref.ref(module.first.weight)
        del module
        for _ in range(2):
            gc.collect()
        assert weight() is None
    enable({})
    model = DDP(net())
    with redirect_stderr(StringIO()) as messages:
        train(model, sgd(model), rank, range(1))
    assert ("it is the default" in messages.getvalue()) == (rank == 0)


@pytest.mark.long
def test_a_model_with_local_steps_is_freed_after_its_trial(new_ranks: RankPool) -> None:
    new_ranks.run(trials_with_local_steps, 2)


def mistakes(rank: int) -> None:
    from torch.distributed.fsdp import fully_shard

    mesh = dist.init_device_mesh("cpu", (2,))
    for config, message in (
        ({"bits": 5}, "bits must be 2, 3 or 4"),
        ("missing.yaml", r"missing\.yaml"),
        ({"algorithm": "pd", "topology": nx.path_graph(2)}, "only JSON values"),
        ({"algorithm": "pd", "topology": [[1 / 128] * 128] * 128}, "must be a file"),
    ):
        with pytest.raises(ConfigError, match=message):
            enable(config)
    models = [fully_shard(net(), mesh=mesh)]
    with pytest.raises(ConfigError, match=r"must be called before .* an FSDP2 model already exists"):
        enable("lossless")
    models.append(DDP(net()))
    with pytest.raises(ConfigError, match="a DistributedDataParallel model already exists"):
        enable()
    assert not is_installed()
    assert "DECENT_OPT_CONFIG" not in os.environ


def test_invalid_and_late_calls_raise_and_change_nothing(new_ranks: RankPool) -> None:
    new_ranks.run(mistakes, 2)


def on_rank_0(rank: int) -> None:
    impatient = mock.patch.multiple(process_group, PATIENCE=0.0, time_limit=lambda: 0.1)
    if rank == 0:
        with impatient, pytest.raises(Disagreement, match=r"ranks \[1\] do not.* decent_opt\.enable\(\) on every rank"):
            enable()


def one_after_the_other(rank: int) -> None:
    time.sleep(0.5 * rank)
    with mock.patch.object(process_group, "PATIENCE", 0.0):
        enable()


def with_different_methods(rank: int) -> None:
    with pytest.raises(Disagreement, match="All ranks must use the same method"):
        enable("onebit" if rank else None)


@pytest.mark.parametrize("work", [on_rank_0, one_after_the_other, with_different_methods])
def test_the_ranks_check_each_other(new_ranks: RankPool, work: Any) -> None:
    new_ranks.run(work, 2)


def python(folder: Path, *words: str) -> str:
    """Run Python, check that it leaves no marker file, and return its stdout and stderr."""
    messages = run(["sh", "-c", 'TMPDIR="$PWD" GLOO_SOCKET_IFNAME=lo "$@" 2>&1', "sh", sys.executable, *words], folder)
    assert not list(folder.glob("decent-opt-*"))
    return messages


@pytest.mark.long
def test_forked_and_spawned_ranks_inherit_the_call(tmp_path: Path) -> None:
    messages = python(tmp_path, NOTEBOOK, str(reserve_port()))
    assert [messages.count(BANNER.format(bits)) for bits in (4, 3, 2)] == [1, 1, 1], messages
    assert "never became active" not in messages
    assert "in favor of" not in messages


def saved_by_ranks(folder: Path, config: str) -> list[dict[str, torch.Tensor]]:
    return [torch.load(folder / f"{config}-{rank}.pt") for rank in range(2)]


@pytest.mark.long
@pytest.mark.parametrize("start_method", ["fork", "forkserver"])
def test_forked_ranks_get_the_latest_config_save_the_average_and_report(tmp_path: Path, start_method: str) -> None:
    messages = python(tmp_path, PROCESSES, start_method, "allreduce", "cpd", "off")
    assert messages.count(BANNER.format(4)) == 1, messages
    assert messages.count("20 steps in total") == 2 * FORKS_RUN_EXIT_HANDLERS, messages
    torch.testing.assert_close(*saved_by_ranks(tmp_path, "cpd"), rtol=0, atol=0)


@pytest.mark.long
def test_a_fork_server_with_the_patches_follows_a_later_off(tmp_path: Path) -> None:
    messages = python(tmp_path, "-m", "decent_opt.cli", "run", "--", "python", PROCESSES, "forkserver", "cpd", "off")
    assert messages.count("CPD-SGDM") == 1, messages
    torch.testing.assert_close(*saved_by_ranks(tmp_path, "cpd"), rtol=0, atol=0)


@pytest.mark.long
def test_the_import_is_light_and_a_call_without_effect_is_reported(tmp_path: Path) -> None:
    # After any of these calls, the ranks that a notebook forks could not use CUDA.
    code = "import torch; torch.cuda.is_available = torch.cuda._lazy_init = torch.accelerator.is_available = None;"
    code += "import sys, decent_opt; assert not any('launcher.install' in name for name in sys.modules);"
    code += "decent_opt.enable(); assert not {'accelerate', 'deepspeed', 'horovod'} & set(sys.modules)"
    assert "such as Ray's, must call decent_opt.enable() themselves" in python(tmp_path, "-c", code)


@pytest.mark.long
def test_under_the_command(tmp_path: Path) -> None:
    code = "from decent_opt import enable, DecentConfig as C; enable(); assert C.load().bits == 3;"
    code += "enable({'bits': 2}); assert C.load().bits == 3"
    messages = python(tmp_path, "-m", "decent_opt.cli", "run", "--config", '{"bits": 3}', "--", "python", "-c", code)
    assert messages.count("never became active") == 1
    assert messages.count("Ignoring bits=2 from decent_opt.enable({'bits': 2}), in favor of --config") == 1
