"""`decent-opt doctor --gpu` on a GPU. `tests/cli/test_doctor_gpu.py` has the tests that need none."""

from __future__ import annotations

import re
import socket
import subprocess
import sys
from functools import partial
from importlib.util import find_spec
from unittest import mock

import pytest
import torch
from emulated_gpu.activation import is_active
from typer.testing import CliRunner

from decent_opt.cli import app
from decent_opt.cli.doctor import collective_benchmarks, gpu_checks
from decent_opt.compression import hadamard
from decent_opt.native import gpu, hadamard_gpu
from decent_opt.testing import RankPool
from tests.gpu.frameworks import on_hosts
from tests.helpers.doctor import results_in

pytest.importorskip("triton")
pytestmark = pytest.mark.gpu


def doctor(pattern: str) -> tuple[int, str]:
    """Run the command in this process, with small sizes and the checks whose names match."""
    checks = [(name, check) for name, check in gpu_checks.all_checks() if re.search(pattern, name)]
    gpu.usable.cache_clear()
    with mock.patch.multiple(gpu_checks, all_checks=lambda: checks, CODEC_SHAPE=(16, 256), _REPEATS=1, STEPS=6):
        result = CliRunner().invoke(app, ["doctor", "--gpu"], catch_exceptions=False)
    gpu.usable.cache_clear()  # Later tests must not see a patched kernel's result.
    return result.exit_code, result.output


@pytest.mark.long
@pytest.mark.timeout(1000)
@pytest.mark.parametrize("processes", [1, 2])
def test_doctor_passes_alone_and_under_torchrun(processes: int) -> None:
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"] if processes == 2 else []
    command = [sys.executable, *torchrun, "-m", "decent_opt.cli", "doctor", "--gpu"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=900, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert ("2 ranks on 1 host" if processes == 2 else "2 virtual workers") in done.stdout
    expected = {name: "ok" for name, _ in gpu_checks.all_checks()}
    if processes == 1 or not (is_active() or torch.cuda.device_count() > 1):  # NCCL needs a GPU for each rank.
        expected["sharding: FSDP2"] = expected["sharding: ZeRO-3"] = expected["collectives: across hosts"] = "skip"
    expected["collectives: inside a host"] = "skip"  # Two ranks are two emulated hosts.
    if find_spec("deepspeed") is None:
        expected["sharding: ZeRO-3"] = "skip"
    assert {name: status for name, (status, _) in results_in(done.stdout).items()} == expected
    assert {"kernels: onebit, second_moment", "kernels: compressor sign"} < expected.keys()


def test_one_process_trains_and_times_both_methods_and_skips_sharding() -> None:
    code, output = doctor("throughput|training|sharding|collectives")
    results = results_in(output)
    assert code == 0 and "4 of 4 checks passed" in output, output
    assert re.search(r"device:   1 x .+, \d+ GiB, compute capability \d+\.\d\nworkers:  2 virtual workers", output)
    assert results["training: allreduce"][1].endswith("replicas bit-identical")
    assert re.fullmatch(r"encode \S+, decode \S+, copy \S+ GB/s of float32", results["throughput: onebit"][1])
    for name in ("sharding: FSDP2", "collectives: inside a host", "collectives: across hosts"):
        status, found = results[name]
        assert status == "skip" and found.startswith("needs torchrun")


def time_collectives(free_bytes_of_rank_1: int) -> list[tuple[bool | None, str]]:
    checks = [check for name, check in gpu_checks.all_checks() if name.startswith("collectives")]
    free = free_bytes_of_rank_1 if torch.distributed.get_rank() == 1 else 2**40
    with (
        mock.patch.multiple(collective_benchmarks, LAYER_PARAMETERS=2**18, BUDGET_SECONDS=1e9, _REPEATS=1),
        mock.patch.object(torch.cuda, "mem_get_info", return_value=(free, 2**40)),
    ):
        return [gpu_checks._attempt(check, torch.device("cuda", 0)) for check in checks]


@pytest.mark.emulated
@pytest.mark.parametrize(
    ("hosts", "free_bytes", "start"),
    [
        ((0, 0, 0, 0), 2**40, "2 emulated hosts; 0.262M parameters; all-gather "),
        ((0, 0, 1), 2**20, "2 hosts; 0.0614M parameters (limited by free GPU memory); all-gather "),
    ],
)
def test_collectives_are_timed_over_nccl(ranks: RankPool, hosts: tuple[int, ...], free_bytes: int, start: str) -> None:
    first, *others = on_hosts(ranks, partial(time_collectives, free_bytes), hosts)
    assert all(passed and found.startswith(start) for passed, found in first), first
    assert others == [first] * len(others)


def test_a_kernel_with_wrong_values_fails_its_check_and_the_others_still_run() -> None:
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


def test_wrong_values_that_no_self_test_catches_fail_the_other_checks() -> None:
    decode = hadamard.decode_mean_in_torch
    with (
        mock.patch.object(gpu, "usable", return_value=False),
        mock.patch.object(hadamard, "decode_mean_in_torch", lambda *args: (decode(*args), args[-1].neg_())),
    ):
        code, output = doctor("(throughput|training): allreduce")
    codec, training = results_in(output).values()
    assert code == 1
    assert codec[0] == "FAILED" and "expected at most 0.12" in codec[1]
    assert training[0] == "FAILED" and "uncompressed on the CPU" in training[1]


def test_an_error_is_reported_without_host_names_addresses_and_paths() -> None:
    error = OSError("no cc in '/home/alice/.triton' on gpu-7.corp.example,\npeer [10.1.2.3]:80 or [fd00::1f]:80")
    with (
        mock.patch.object(socket, "gethostname", return_value="gpu-7"),
        mock.patch.object(gpu, "uniform_", side_effect=error),
        mock.patch.object(gpu_checks, "decentralize", side_effect=error),
    ):
        code, output = doctor("random numbers|training: onebit")
    redacted = "OSError: no cc in '<path>' on <host>, peer [<address>]:80 or [<address>]:80"
    assert code == 1
    assert [found.endswith(redacted) for _, found in results_in(output).values()] == [True, True], output
    assert not re.search("gpu-7|alice|corp", output)
