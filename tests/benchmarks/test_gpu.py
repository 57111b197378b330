"""The GPU benchmark runs with a tiny model on CPUs, and resumes where it has stopped."""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest

from benchmarks import jsonl
from benchmarks.cluster import why_not
from benchmarks.gpu import links, loss, report
from tests.recipes.launching import ROOT


def benchmark(output, *arguments):
    command = [sys.executable, "-m", "benchmarks.gpu", f"--output={output}", *arguments]
    environment = os.environ | {"CUDA_VISIBLE_DEVICES": "", "OMP_NUM_THREADS": "1"}
    return subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)


def test_the_codecs_and_one_rank_are_measured_and_stored_once(tmp_path):
    output = tmp_path / "gpu.jsonl"
    for patterns in (["codecs"], ["codecs", "overhead"]):
        done = benchmark(output, "--tiny", *patterns)
        assert done.returncode == 0, done.stderr
    codecs, *overheads = jsonl.read(output)
    assert codecs.keys() >= {"device", "commit", "torch", "triton", "nccl"}
    assert min(codecs["ms_per_billion"].values()) > 0
    assert [row["name"].split(":")[2] for row in overheads] == ["ddp", "ddp", "ddp", "fsdp2", "zero3"]
    assert "| tiny | ZeRO-3 + `allreduce` | 1 |" in done.stdout


@pytest.mark.timeout(900)
@pytest.mark.parametrize("pattern", ["link:tiny:ddp:allreduce:10", pytest.param("link", marks=pytest.mark.long)])
def test_the_script_sends_what_its_method_implies(tmp_path, pattern):
    if reason := why_not():
        pytest.skip(reason)
    done = benchmark(tmp_path / "gpu.jsonl", "--tiny", pattern)
    assert done.returncode == 0, done.stderr
    bits = {row["name"]: row["bits_per_parameter"] for row in jsonl.read(tmp_path / "gpu.jsonl")}
    assert list(bits) == [job.name for job in links.jobs("tiny") if pattern in job.name]
    # Scales, vectors and headers add a fifth to the 4 bits of so small a model.
    expected = {"alone:plain:0": 0, "ddp:allreduce:10": 4.7, "bf16-hook:plain:10": 16, "ddp:plain:10": 32}
    for name, found in bits.items():
        if (key := name.removeprefix("link:tiny:").removesuffix(":seed0")) in expected:
            assert found == pytest.approx(expected[key], abs=0.5)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("pattern", ["loss:tiny:(one|ddp:allreduce)", pytest.param("loss", marks=pytest.mark.long)])
def test_two_hosts_learn_as_much_as_one_process(tmp_path, pattern):
    if reason := why_not():
        pytest.skip(reason)
    done = benchmark(tmp_path / "gpu.jsonl", "--tiny", pattern)
    assert done.returncode == 0, done.stderr
    oracle, *others = rows = jsonl.read(tmp_path / "gpu.jsonl")
    jobs = loss.jobs("tiny", tmp_path)
    assert [row["name"] for row in rows] == [job.name for job in jobs if re.search(pattern, job.name)]
    decrease = oracle["loss_before"] - oracle["loss"]
    for row in others:
        assert row["tokens_per_step"] == oracle["tokens_per_step"] // (2 if "half" in row["name"] else 1)
        # The rows that delay or approximate gradients, or have half of the batch, lose a tenth in so short a run.
        tolerance = 0.02 if "allreduce" in row["name"] else 0.2
        assert 0 < abs(row["loss"] - oracle["loss"]) < tolerance * decrease
    assert "| tiny | DDP + `allreduce` | 256 | 1 |" in done.stdout


@pytest.mark.long
def test_the_readme_shows_the_stored_results():
    page = (ROOT / "benchmarks/gpu/README.md").read_text("utf-8")
    _, *tables = report.tables(jsonl.read(jsonl.RESULTS / "gpu.jsonl")).split("\n\n")
    assert len(tables) == 3
    assert all(table in page for table in tables)


def test_the_real_size_needs_a_gpu(tmp_path):
    done = benchmark(tmp_path / "gpu.jsonl")
    assert done.returncode == 1 and "needs a GPU" in done.stderr
