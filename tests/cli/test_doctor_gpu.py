"""The parts of `decent-opt doctor --gpu` that need no GPU. Its path under torchrun runs on CPU ranks."""

from __future__ import annotations

import io
import os
import sys
from contextlib import redirect_stdout
from importlib.util import find_spec
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch
from typer.testing import CliRunner

from decent_opt.cli import app
from decent_opt.cli.doctor import distributed_checks, gpu_checks, gpu_ranks, kernel_checks, sharded_runs, training_runs
from decent_opt.cli.doctor.outcomes import attempt
from decent_opt.native import gpu
from decent_opt.testing import RankPool
from tests.helpers.doctor import results_in
from tests.helpers.sources import sources
from tests.integrations.deepspeed.small_deepspeed import ready

PROPERTIES = SimpleNamespace(name="Fake H100", total_memory=80 * 2**30, major=9, minor=0)


@mock.patch.object(torch.cuda, "is_available", mock.Mock(return_value=False))
def test_missing_gpu_is_reported() -> None:
    result = CliRunner().invoke(app, ["doctor", "--gpu"])
    assert result.exit_code == 1
    assert result.output == f"decent-opt: doctor --gpu needs a GPU, but torch {torch.__version__} finds none.\n"


def test_every_module_with_a_self_test_is_checked() -> None:
    callers = set()

    def usable(*args: Any) -> bool:
        callers.add(sys._getframe(1).f_globals["__name__"].removeprefix("decent_opt."))
        return False

    with mock.patch.object(gpu, "usable", usable):
        for _, self_test in kernel_checks._self_tests():
            self_test(torch.device("cuda"))
    assert callers == {module for module, file in sources().items() if "gpu.usable(" in file.read_text("utf-8")}


def report_of_a_rank(rank: int) -> tuple[bool, str]:
    def fails_on_rank_1(device: torch.device) -> str:
        if rank == 1:
            raise RuntimeError("out of memory")
        return "fine"

    checks = [("first", fails_on_rank_1), *(item for item in gpu_checks.all_checks() if "DDP, allreduce" in item[0])]
    with (
        mock.patch.object(gpu_checks, "all_checks", return_value=checks),
        mock.patch.object(torch.cuda, "get_device_properties", return_value=PROPERTIES),
        mock.patch.object(training_runs, "STEPS", 8),
        redirect_stdout(io.StringIO()) as output,
    ):
        return gpu_checks.report(torch.device("cpu")), output.getvalue()


def test_ranks_train_under_ddp_and_all_learn_of_one_ranks_failure(ranks: RankPool) -> None:
    (passed, output), *others = ranks.run(report_of_a_rank, 4)
    results = results_in(output)
    assert not passed and others == [(False, "")] * 3
    assert "4 x Fake H100" in output and "4 ranks on 1 host, over gloo" in output
    assert results["first"] == ("FAILED", "rank 1: RuntimeError: out of memory")
    assert results["training: DDP, allreduce"][0] == "ok", output


def train_with_a_deviating_replica(rank: int) -> tuple[bool | None, str]:
    step = torch.optim.SGD.step

    def deviate(self: torch.optim.SGD, *args: Any) -> None:
        step(self, *args)
        self.param_groups[0]["params"][0].data[0, 0] += 1e-6 * rank

    with mock.patch.object(torch.optim.SGD, "step", deviate):
        return attempt(dict(gpu_checks.all_checks())["training: DDP, allreduce"], torch.device("cpu"))


def test_replicas_that_differ_fail_the_check(ranks: RankPool) -> None:
    for passed, found in ranks.run(train_with_a_deviating_replica, 2):
        assert not passed and found.startswith("the weights should be bit-identical on all ranks")


def check_sharding(rank: int, engine: str, nodes: str) -> tuple[bool | None, str]:
    if engine == "ZeRO-3":
        ready()
    with mock.patch.dict(os.environ, GROUP_RANK=nodes[rank]):
        return attempt(dict(gpu_checks.all_checks())[f"training: {engine}, allreduce"], torch.device("cpu"))


@pytest.mark.timeout(300)
@pytest.mark.parametrize("engine", ["FSDP2", "ZeRO-3"])
@pytest.mark.parametrize(
    ("nodes", "layout"),
    [
        ("00", "2 emulated hosts"),
        pytest.param("001", "2 hosts", marks=pytest.mark.long),
        pytest.param("0000", "2 emulated hosts", marks=pytest.mark.long),
    ],
)
def test_sharding_matches_the_plain_run(deepspeed_ranks: RankPool, engine: str, nodes: str, layout: str) -> None:
    if engine == "ZeRO-3" and find_spec("deepspeed") is None:
        pytest.skip("needs DeepSpeed")
    for passed, found in deepspeed_ranks.run(check_sharding, len(nodes), (engine, nodes)):
        assert passed and found.startswith(f"{layout}; loss "), found


def check_sharding_with_a_fault(rank: int, fault: str) -> tuple[bool | None, str]:
    decentralize = sharded_runs.decentralize

    def damage(layer: Any, inputs: Any) -> None:
        if rank == 1 and len(layer.seen) == 2:
            layer.weight.data[0, 0] += 0.01

    def quantize_badly(model: Any, optimizer: Any, config: Any) -> Any:
        if fault == "weights":
            model.layers[1].register_forward_pre_hook(damage)
        elif fault == "gradients":
            model.register_forward_hook(lambda module, inputs, loss: loss / 2)
        elif fault == "inactive":
            return optimizer
        return decentralize(model, optimizer, config=config)

    with mock.patch.object(training_runs, "STEPS", 3), mock.patch.object(sharded_runs, "decentralize", quantize_badly):
        return check_sharding(rank, "FSDP2", "00")


@pytest.mark.parametrize(
    ("fault", "message"),
    [("weights", "should be bit-identical"), ("gradients", "of the distance moved"), ("inactive", "were not replaced")],
)
def test_faulty_sharding_fails_the_check(ranks: RankPool, fault: str, message: str) -> None:
    for passed, found in ranks.run(check_sharding_with_a_fault, 2, (fault,)):
        assert passed is False and message in found


def check_resume(rank: int, engine: str, loads_optimizer: bool) -> tuple[bool | None, str]:
    load = training_runs.checkpoint.load

    def load_partly(folder: str, model: Any, optimizer: Any) -> None:
        load(folder, model=model, optimizer=optimizer if loads_optimizer else None)

    with (
        mock.patch.dict(os.environ, GROUP_RANK=str(rank)),
        mock.patch.object(training_runs.checkpoint, "load", load_partly),
    ):
        return attempt(dict(gpu_checks.all_checks())[f"save and resume: {engine}, cpd"], torch.device("cpu"))


@pytest.mark.parametrize(("engine", "loads_optimizer"), [("FSDP2", True), ("DDP", False)])
def test_the_resume_check_passes_only_with_the_whole_state(ranks: RankPool, engine: str, loads_optimizer: bool) -> None:
    for passed, found in ranks.run(check_resume, 2, (engine, loads_optimizer)):
        assert passed is loads_optimizer and "bit-identical" in found, found


def check_with_deepspeed_on_rank_0(rank: int) -> tuple[bool | None, str]:
    with mock.patch.object(distributed_checks, "find_spec", return_value=None if rank else object()):
        return attempt(dict(gpu_checks.all_checks())["training: ZeRO-3, allreduce"], torch.device("cpu"))


def test_all_ranks_skip_zero_sharding_if_one_lacks_deepspeed(ranks: RankPool) -> None:
    assert ranks.run(check_with_deepspeed_on_rank_0, 2) == [(None, "needs deepspeed on every host")] * 2


@pytest.mark.parametrize(
    ("gpus", "world_size", "expected"),
    [
        (4, 4, {"LOCAL_RANK": "3"}),
        (2, 8, {"LOCAL_RANK": "1", "NCCL_HOSTID": "decent-opt-3"}),
        (1, 4, {"LOCAL_RANK": "0", "NCCL_HOSTID": "decent-opt-3", "NCCL_NET": "Socket", "NCCL_SOCKET_IFNAME": "lo"}),
    ],
)
def test_only_ranks_that_share_a_gpu_get_nccl_variables(gpus: int, world_size: int, expected: dict[str, str]) -> None:
    torchrun = {"RANK": "3", "LOCAL_RANK": "3", "LOCAL_WORLD_SIZE": "4", "WORLD_SIZE": str(world_size)}
    with (
        mock.patch.dict(os.environ, torchrun, clear=True),
        mock.patch.multiple(torch.cuda, device_count=lambda: gpus, set_device=mock.DEFAULT),
        mock.patch.object(torch.distributed, "init_process_group"),
    ):
        gpu_ranks.join()
        assert dict(os.environ) == torchrun | expected
