"""`decent-opt doctor --gpu` on the fake device, and its path under torchrun on CPU ranks."""

from __future__ import annotations

import io
import os
import re
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import redirect_stdout
from importlib.util import find_spec
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch
from typer.testing import CliRunner

from decent_opt.cli import app, doctor_checks, doctor_gpu, doctor_sharded
from decent_opt.compression import hadamard
from decent_opt.native import gpu, hadamard_gpu
from decent_opt.testing import RankPool
from tests.gpu.fake import Mode, fake_triton
from tests.gpu.fake_training import path as path
from tests.helpers.sources import sources
from tests.integrations.deepspeed.small_deepspeed import ready

pytest.importorskip("triton", reason="there is none for this machine")
pytestmark = [
    pytest.mark.skipif(torch.cuda.is_available(), reason="there is a real GPU; see test_cuda.py"),
    pytest.mark.filterwarnings("ignore:(divide by zero|invalid value|overflow) encountered"),  # Triton's interpreter
]
PROPERTIES = SimpleNamespace(name="Fake H100", total_memory=80 * 2**30, major=9, minor=0)
on_fake_device = pytest.mark.parametrize("path", ["host"], indirect=True)


def selected(pattern: str) -> Any:
    """Return a patch that keeps only the checks whose names match."""
    checks = [(name, check) for name, check in doctor_checks.all_checks() if re.search(pattern, name)]
    return mock.patch.object(doctor_checks, "all_checks", return_value=checks)


def results_in(output: str) -> dict[str, tuple[str, str]]:
    """Map the name of each check in a report to its status and its finding."""
    rows = re.findall(r"^(ok|FAILED|skip) +(.*?) +\d+\.\d s  (.*)$", output, re.MULTILINE)
    return {name: (status, found) for status, name, found in rows}


@pytest.fixture
def doctor(path: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str], tuple[int, str]]]:
    """Yield a function that runs the command on the fake device, with the checks that match a pattern."""
    train = doctor_checks._train

    def train_on_device(*args: Any) -> str:
        with Mode():
            return train(*args)

    def run(pattern: str) -> tuple[int, str]:
        with selected(pattern), Mode():
            result = CliRunner().invoke(app, ["doctor", "--gpu"], catch_exceptions=False)
        return result.exit_code, result.output

    monkeypatch.setattr(doctor_checks, "_train", train_on_device)
    monkeypatch.setattr(doctor_checks, "CODEC_SHAPE", (16, 256))
    monkeypatch.setattr(doctor_checks, "_REPEATS", 1)
    monkeypatch.setattr(doctor_checks, "STEPS", 6)
    cuda = SimpleNamespace(
        is_available=lambda: True, device_count=lambda: 1, set_device=id, get_device_properties=lambda _: PROPERTIES
    )
    cuda.nccl = SimpleNamespace(version=lambda: (2, 30, 0))  # read only with a CUDA build
    # Only the command may believe in a GPU: torch itself would try to initialize it.
    monkeypatch.setattr(doctor_gpu, "torch", mock.Mock(wraps=torch, cuda=cuda, version=torch.version, __version__="2"))
    with fake_triton():
        yield run


def without_kernels() -> Any:
    """Return a patch that selects the torch operations, which are much faster than Triton's interpreter."""
    return mock.patch.object(gpu, "usable", return_value=False)


def test_missing_gpu_is_reported() -> None:
    result = CliRunner().invoke(app, ["doctor", "--gpu"])
    assert result.exit_code == 1
    assert result.output == f"decent-opt: doctor --gpu needs a GPU, but torch {torch.__version__} finds none.\n"


@on_fake_device
def test_both_methods_train_and_are_timed(doctor: Any) -> None:
    with without_kernels():
        code, output = doctor("throughput|training")
    results = results_in(output)
    assert code == 0, output
    assert "device:   1 x Fake H100, 80 GiB, compute capability 9.0\nworkers:  2 virtual workers" in output
    assert "4 of 4 checks passed" in output
    assert results["training: allreduce"][1].endswith("replicas bit-identical")
    assert re.fullmatch(r"encode \S+, decode \S+, copy \S+ GB/s of float32", results["throughput: onebit"][1])


def test_every_module_with_a_self_test_is_checked() -> None:
    callers = set()

    def usable(*args: Any) -> bool:
        callers.add(sys._getframe(1).f_globals["__name__"].removeprefix("decent_opt."))
        return False

    with mock.patch.object(gpu, "usable", usable):
        for _, self_test in doctor_checks._self_tests():
            self_test(torch.device("cuda"))
    assert callers == {module for module, file in sources().items() if "gpu.usable(" in file.read_text("utf-8")}


@pytest.mark.long
@pytest.mark.timeout(900)
@on_fake_device
def test_all_checks_pass_with_the_kernels_in_the_interpreter(doctor: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor_checks, "TIMEOUT", 400.0)
    code, output = doctor("")
    print(output)
    assert code == 0
    assert {"kernels: onebit, second_moment", "kernels: compressor sign"} < results_in(output).keys()


@on_fake_device
def test_a_kernel_with_wrong_values_fails_its_check_and_the_others_still_run(doctor: Any) -> None:
    mean = hadamard_gpu.mean_in_order_

    def slightly_off(own: torch.Tensor, received: torch.Tensor, rank: int) -> None:
        mean(own, received, rank)
        own.mul_(1.001)

    with mock.patch.object(hadamard_gpu, "mean_in_order_", slightly_off):
        code, output = doctor("intra-node mean, float32|random numbers")
    wrong, right = results_in(output).values()
    assert code == 1
    assert wrong[0] == "FAILED" and "results differ" in wrong[1]
    assert right == ("ok", "match the reference")
    assert "1 of 2 checks passed" in output


@on_fake_device
def test_wrong_values_that_no_self_test_catches_fail_the_other_checks(doctor: Any) -> None:
    decode = hadamard.decode_mean_in_torch
    with without_kernels(), mock.patch.object(hadamard, "decode_mean_in_torch", lambda *a: (decode(*a), a[-1].neg_())):
        code, output = doctor("(throughput|training): allreduce")
    codec, training = results_in(output).values()
    assert code == 1
    assert codec[0] == "FAILED" and "expected at most 0.12" in codec[1]
    assert training[0] == "FAILED" and "uncompressed on the CPU" in training[1]


@on_fake_device
def test_an_error_is_reported_without_host_names_addresses_and_paths(doctor: Any) -> None:
    error = OSError("no cc in '/home/alice/.triton' on gpu-7.corp.example,\npeer [10.1.2.3]:80 or [fd00::1f]:80")
    with (
        mock.patch.object(socket, "gethostname", return_value="gpu-7"),
        mock.patch.object(gpu, "uniform_", side_effect=error),
        mock.patch.object(doctor_checks, "decentralize", side_effect=error),
    ):
        code, output = doctor("random numbers|training: onebit")
    redacted = "OSError: no cc in '<path>' on <host>, peer [<address>]:80 or [<address>]:80"
    assert code == 1
    assert [found.endswith(redacted) for _, found in results_in(output).values()] == [True, True], output
    assert not re.search("gpu-7|alice|corp", output)


def report_of_a_rank(rank: int) -> tuple[bool, str]:
    def fails_on_rank_1(device: torch.device) -> str:
        if rank == 1:
            raise RuntimeError("out of memory")
        return "fine"

    checks = [("first", fails_on_rank_1), *(item for item in doctor_checks.all_checks() if "training" in item[0])]
    with (
        mock.patch.object(doctor_checks, "all_checks", return_value=checks),
        mock.patch.object(torch.cuda, "get_device_properties", return_value=PROPERTIES),
        redirect_stdout(io.StringIO()) as output,
    ):
        return doctor_gpu.report(torch.device("cpu")), output.getvalue()


def test_ranks_train_under_ddp_and_all_learn_of_one_ranks_failure(ranks: RankPool) -> None:
    (passed, output), *others = ranks.run(report_of_a_rank, 4)
    results = results_in(output)
    assert not passed and others == [(False, "")] * 3
    assert "4 x Fake H100" in output and "4 ranks on 1 host, over gloo" in output
    assert results["first"] == ("FAILED", "rank 1: RuntimeError: out of memory")
    assert results["training: allreduce"][0] == results["training: onebit"][0] == "ok", output


def train_with_a_deviating_replica(rank: int) -> tuple[bool | None, str]:
    step = torch.optim.AdamW.step

    def deviate(self: torch.optim.AdamW, *args: Any) -> None:
        step(self, *args)
        self.param_groups[0]["params"][0].data[0, 0] += 1e-6 * rank

    with mock.patch.object(torch.optim.AdamW, "step", deviate):
        return doctor_gpu._attempt(dict(doctor_checks.all_checks())["training: allreduce"], torch.device("cpu"))


def test_replicas_that_differ_fail_the_check(ranks: RankPool) -> None:
    for passed, found in ranks.run(train_with_a_deviating_replica, 2):
        assert not passed and found.startswith("the replicas should be bit-identical at the end, but differ")


@on_fake_device
def test_sharding_is_skipped_in_one_process(doctor: Any) -> None:
    with without_kernels():
        code, output = doctor("throughput: allreduce|sharding")
    status, found = results_in(output)["sharding: FSDP2"]
    assert code == 0 and "1 of 1 checks passed" in output
    assert status == "skip" and found.startswith("needs torchrun")


def check_sharding(rank: int, engine: str, nodes: str) -> tuple[bool | None, str]:
    if engine == "ZeRO-3":
        ready()
    with mock.patch.dict(os.environ, GROUP_RANK=nodes[rank]):
        return doctor_gpu._attempt(dict(doctor_checks.all_checks())[f"sharding: {engine}"], torch.device("cpu"))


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
    quantize = doctor_sharded.quantize_all_reduce

    def damage(layer: Any, inputs: Any) -> None:
        if rank == 1 and len(layer.seen) == 2:
            layer.weight.data[0, 0] += 0.01

    def quantize_badly(model: Any, config: Any) -> Any:
        if fault == "weights":
            model.layers[1].register_forward_pre_hook(damage)
        elif fault == "gradients":
            model.register_forward_hook(lambda module, inputs, loss: loss / 2)
        elif fault == "inactive":
            return None
        return quantize(model, config=config)

    with mock.patch.multiple(doctor_sharded, STEPS=3, quantize_all_reduce=quantize_badly):
        return check_sharding(rank, "FSDP2", "00")


@pytest.mark.parametrize(
    ("fault", "message"),
    [("weights", "should be bit-identical"), ("gradients", "of the distance moved"), ("inactive", "were not replaced")],
)
def test_faulty_sharding_fails_the_check(ranks: RankPool, fault: str, message: str) -> None:
    for passed, found in ranks.run(check_sharding_with_a_fault, 2, (fault,)):
        assert passed is False and message in found


def check_with_deepspeed_on_rank_0(rank: int) -> tuple[bool | None, str]:
    with mock.patch.object(doctor_checks, "find_spec", return_value=None if rank else object()):
        return doctor_gpu._attempt(dict(doctor_checks.all_checks())["sharding: ZeRO-3"], torch.device("cpu"))


def test_all_ranks_skip_zero_sharding_if_one_lacks_deepspeed(ranks: RankPool) -> None:
    assert ranks.run(check_with_deepspeed_on_rank_0, 2) == [(None, "needs deepspeed on every host")] * 2
