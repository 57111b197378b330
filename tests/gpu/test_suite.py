"""`make test-gpu` runs the most important tests first, and cannot pass without a GPU or with a broken kernel."""

import os
import subprocess
import sys
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from decent_opt.testing import RankFailed
from tests.gpu.frameworks import on_hosts
from tests.gpu.suite import FIRST
from tests.recipes.launching import ROOT

SUITE = [sys.executable, "-m", "pytest", "--gpu-suite=core", "-m", "", "-q", "-p", "no:cacheprovider"]


def run(*command, **variables):
    return subprocess.run(command, cwd=ROOT, env=os.environ | variables, capture_output=True, text=True, timeout=280)


def test_make_stops_with_one_sentence_without_a_gpu(tmp_path):
    program = tmp_path / "nvidia-smi"
    program.write_text("#!/bin/sh\necho No devices were found\n", "utf-8")
    program.chmod(0o755)
    path = f"{tmp_path}{os.pathsep}{os.environ['PATH']}"
    done = run("make", "--dry-run", "--no-print-directory", "test-gpu", PATH=path, MAKEFLAGS="")
    (line,) = (done.stdout + done.stderr).splitlines()
    assert done.returncode and "make test-gpu needs an NVIDIA GPU" in line


@pytest.mark.long
def test_pytest_fails_without_cuda():
    done = run(*SUITE, "tests/gpu", CUDA_VISIBLE_DEVICES="")
    assert done.returncode == pytest.ExitCode.USAGE_ERROR and "The GPU suite needs CUDA" in done.stderr


@pytest.mark.long
@pytest.mark.gpu
def test_the_first_tests_exist_and_the_omitted_ones_are_listed():
    output = run(*SUITE, "--collect-only", "tests/gpu").stdout
    positions = [output.index(start) for start in (*FIRST, "test_backends.py::")]
    assert positions == sorted(positions)
    assert output.count("test_jobs.py::") == 4 and "in test_jobs.py" in output and "long cases" in output


@pytest.mark.long
@pytest.mark.emulated
def test_a_broken_kernel_fails_the_suite():
    done = run(*SUITE, "-k", "quick", "tests/gpu/test_scripts.py", EMULATED_GPU_BROKEN="1")
    assert done.returncode == pytest.ExitCode.TESTS_FAILED and "assert 0 < error < tolerance" in done.stdout, (
        done.stdout
    )


def all_reduce_with_one_host_id():
    with mock.patch.dict(os.environ, EMULATED_GPU_SHARED="1", NCCL_HOSTID="same"):
        dist.all_reduce(torch.ones(1, device="cuda"))


@pytest.mark.long
@pytest.mark.emulated
def test_a_shared_emulated_gpu_needs_a_host_id_per_rank(ranks):
    with pytest.raises(RankFailed, match="Duplicate GPU"):
        on_hosts(ranks, all_reduce_with_one_host_id)
