"""`decent-opt doctor --gpu` on a GPU. `tests/cli/test_doctor_gpu.py` has the tests that need none."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
from functools import partial
from importlib.util import find_spec
from unittest import mock

import pytest
import torch
from typer.testing import CliRunner

from decent_opt.cli import app
from decent_opt.cli.doctor import collective_benchmarks, distributed_checks, gpu_checks, kernel_checks
from decent_opt.cli.doctor.outcomes import Check, Outcome, attempt
from decent_opt.compression import hadamard, lossless, make_compressor, public_copy
from decent_opt.native import gpu, hadamard_gpu
from decent_opt.testing import RankPool
from tests.gpu.frameworks import on_hosts
from tests.helpers.doctor import results_in

pytest.importorskip("triton")
# The fixture starts the fork server with its preloaded modules, which the doctor's own ranks then use too.
pytestmark = [pytest.mark.gpu, pytest.mark.usefixtures("ranks")]


def doctor(pattern: str, replaced: dict[str, Check] | None = None) -> tuple[int, str]:
    """Run the command in this process, with small sizes and the checks whose names match."""
    checks = [(name, check) for name, check in gpu_checks.all_checks() if re.search(pattern, name)]
    checks = list((dict(checks) | (replaced or {})).items())
    gpu.usable.cache_clear()
    with (
        mock.patch.object(gpu_checks, "all_checks", return_value=checks),
        mock.patch.multiple(kernel_checks, CODEC_SHAPE=(16, 256), _REPEATS=1),
    ):
        result = CliRunner().invoke(app, ["doctor", "--gpu"], catch_exceptions=False)
    gpu.usable.cache_clear()  # Later tests must not see a patched kernel's result.
    return result.exit_code, result.output


@pytest.mark.long
@pytest.mark.timeout(1000)
@pytest.mark.parametrize("has_torchrun", [False, True], ids=["alone", "torchrun"])
def test_the_command_passes(has_torchrun: bool, capsys: pytest.CaptureFixture[str]) -> None:
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"] if has_torchrun else []
    # Unlike the timeout of `subprocess`, this one also ends the ranks, and keeps the partial report.
    command = [
        "timeout",
        "--kill-after=40",
        "900",
        sys.executable,
        *torchrun,
        "-m",
        "decent_opt.cli",
        "doctor",
        "--gpu",
    ]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    with capsys.disabled():  # The speeds are of interest even if all checks pass.
        print(f"\n{done.stdout}")
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"{2 if has_torchrun else 4} ranks on 1 host, over nccl" in done.stdout
    expected = {name: "ok" for name, _ in gpu_checks.all_checks()}
    if has_torchrun:
        expected["collectives: inside a host"] = "skip"  # Two ranks are two emulated hosts.
    if find_spec("deepspeed") is None:
        expected["training: ZeRO-3, allreduce"] = "skip"
    assert {name: status for name, (status, _) in results_in(done.stdout).items()} == expected
    assert {"kernels: cpd", "kernels: compressor sign"} < expected.keys()


def test_one_process_times_the_kernels_and_starts_ranks_that_train() -> None:
    code, output = doctor("throughput|connection|DDP, cpd")
    assert code == 0 and "7 of 7 checks passed" in output, output
    assert re.search(r"device:   1 x .+, \d+ GiB, compute capability \d+\.\d\n", output)
    assert len(re.findall(r", copy \S+ GB/s of", output)) == 4


def crash(device: torch.device) -> str:
    os._exit(3)


@pytest.mark.long
def test_new_ranks_continue_after_a_crash() -> None:
    code, output = doctor("training: DDP, (allreduce|cpd)", {"training: DDP, allreduce": crash})
    crashed, (status, _) = results_in(output).values()
    assert (code, status) == (1, "ok")
    assert crashed == ("FAILED", "rank 0, 1, 2, 3: died with exit code 3")


def time_collectives(free_bytes_of_rank_1: int) -> list[Outcome]:
    checks = [check for name, check in gpu_checks.all_checks() if name.startswith("collectives")]
    free = free_bytes_of_rank_1 if torch.distributed.get_rank() == 1 else 2**40
    with (
        mock.patch.multiple(collective_benchmarks, LAYER_PARAMETERS=2**18, BUDGET_SECONDS=1e9, _REPEATS=1),
        mock.patch.object(torch.cuda, "mem_get_info", return_value=(free, 2**40)),
    ):
        return [attempt(check, torch.device("cuda", 0)) for check in checks]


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


def test_wrong_values_that_no_self_test_catches_fail_the_timed_checks() -> None:
    with (
        mock.patch.object(hadamard, "decode_mean"),
        mock.patch.object(lossless, "decode_body_"),
        mock.patch.object(public_copy, "publish_"),
    ):
        code, output = doctor("throughput: (allreduce|weight|sparse)")
    assert code == 1 and "0 of 3 checks passed" in output
    assert "expected at most 0.12" in output and output.count("should be bit-identical") == 2


def train_with_a_broken_kernel(name: str, device: torch.device) -> str:
    """Run a check in which the method's kernel gives wrong results. The emulator skips its self-test."""
    decode = hadamard_gpu.decode_mean
    publish = public_copy._publish_in_triton_
    faults = {
        "allreduce": (hadamard_gpu, "decode_mean", lambda *args: (decode(*args), args[-1].mul_(0.5))),
        "sparse": (public_copy, "_publish_in_triton_", lambda parts, old, *args: publish(parts, old.flip(0), *args)),
        "cpd": (type(make_compressor("sign")), "decode_add_", mock.Mock()),
    }
    if "DDP" in name:  # Replicas have no public copy, and decode only their slices.
        faults["sparse"] = hadamard_gpu, "decode_mean", lambda *args: (decode(*args), args[-1].neg_())
    with mock.patch.object(*faults[name.rpartition(" ")[2]]):
        return dict(gpu_checks.all_checks())[name](device)


@pytest.mark.long
@pytest.mark.emulated
@pytest.mark.parametrize("algorithm", ["allreduce", "sparse", "cpd"])
@pytest.mark.parametrize("engine", ["DDP", "FSDP2"])
def test_a_broken_kernel_fails_the_training_check(engine: str, algorithm: str) -> None:
    name = f"training: {engine}, {algorithm}"
    code, output = doctor(name, {name: partial(train_with_a_broken_kernel, name)})
    assert code == 1 and "of the distance moved, expected at most" in output, output


def fail_with_private_names(*args: object) -> str:
    raise OSError("no cc in '/home/alice/.triton' on gpu-7.corp.example,\npeer [10.1.2.3]:80 or [fd00::1f]:80")


def test_errors_are_redacted_and_a_failed_connection_skips_the_training() -> None:
    with (
        mock.patch.object(socket, "gethostname", return_value="gpu-7"),
        mock.patch.object(gpu, "uniform_", fail_with_private_names),
        mock.patch.dict(os.environ, NCCL_DEBUG_FILE="/home/alice/log", NCCL_MAX_CTAS="32"),
    ):
        code, output = doctor(
            "random numbers|connection|training: DDP, cpd", {distributed_checks.CONNECTION: fail_with_private_names}
        )
    kernel, connection, training = results_in(output).values()
    redacted = "OSError: no cc in '<path>' on <host>, peer [<address>]:80 or [<address>]:80"
    assert code == 1
    assert kernel[1].endswith(redacted) and connection == ("FAILED", f"rank 0, 1, 2, 3: {redacted}")
    assert training == ("skip", "needs the connection")
    assert "NCCL_MAX_CTAS=32" in output and not re.search("gpu-7|alice|corp", output)
