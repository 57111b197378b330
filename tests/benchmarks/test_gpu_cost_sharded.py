"""The counted costs of the sharded collectives match what follows from their design, and the manual."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest
import torch

if sys.platform != "linux" or torch.cuda.is_available():
    pytest.skip("the simulated GPU needs Linux and Triton's interpreter", allow_module_level=True)
pytest.importorskip("triton")

from benchmarks.gpu_cost.sharded import HOSTS, MODELS, count
from benchmarks.gpu_cost.sharded_device import HOST_SIZE
from decent_opt.theory.memory import nccl_buffers

BENCHMARKS = Path(__file__).resolve().parents[2] / "benchmarks" / "gpu_cost" / "README.md"
WIDTH = 4096
ROOT = [(WIDTH, WIDTH), (WIDTH, WIDTH), (WIDTH,)]
LAYER = [(WIDTH // 2, WIDTH), (WIDTH // 2, WIDTH), (WIDTH,)]


@pytest.mark.parametrize(("layout", "hosts", "gathers", "gathered"), [("fsdp2", 4, 3, 4), ("zero3", 2, 6, 6)])
def test_waits_and_bytes_follow_from_the_design(layout: str, hosts: int, gathers: int, gathered: int) -> None:
    """The model is as large as three square matrices. A micro-batch's all-gathers cover `gathered` of them."""
    counts = count([ROOT, LAYER], layout, hosts)
    fast = counts.steps["fast"].parts[:3]
    assert [(part.syncs, part.round_trips) for part in fast] == [(3, 3), (2, 2), (2, 2)]
    strict = counts.steps["strict"].parts[1]
    assert strict.syncs == strict.round_trips == gathers

    others = hosts - 1
    shard = 2 * 3 * WIDTH**2 / (8 * hosts)
    loaded = others * shard * gathered / 3
    held = others * shard  # in bfloat16, whatever the framework reduces in
    uploads = [loaded + 2 * shard, loaded + held, loaded + held]  # The old shard is read to measure and to encode.
    # The tolerances allow for the norms, and for the codecs' scales.
    assert [part.upload_bytes for part in fast] == pytest.approx(uploads, rel=1e-3)
    assert [part.download_bytes for part in fast] == pytest.approx([hosts * shard + held, held, 0], rel=1e-3)
    assert [16 * part.network_bytes / (others * shard) for part in fast] == pytest.approx([1, 0, 4], rel=0.1)
    assert counts.steps["first"].parts[0].network_bytes == pytest.approx(others * shard, rel=1e-3)
    assert counts.pinned_bytes >= hosts * shard + held


def test_launches_hardly_grow_with_the_hosts() -> None:
    shapes = [ROOT, *[LAYER] * 4]
    few, many = (count(shapes, "zero3", hosts, steps=["fast"]).steps["fast"].parts[1] for hosts in (2, 8))
    assert many.launches <= 1.5 * few.launches


def test_a_call_takes_one_native_collective_for_all_hosts() -> None:
    middle = count([ROOT, LAYER], "fsdp2", 3, steps=["fast"]).steps["fast"].parts[1]
    collectives = {name: launches for name, launches in middle.operations.items() if name.startswith("nccl")}
    assert collectives == {"nccl all-gather": 3, "nccl reduce-scatter": 2}


@pytest.mark.parametrize(("layout", "hosts"), [("fsdp2", 4), ("zero3", 2)])
def test_sparse_adds_two_bytes_per_owned_parameter_and_no_wait(layout: str, hosts: int) -> None:
    default = count([ROOT, LAYER], layout, hosts, steps=["fast"]).steps["fast"]
    sparse = count([ROOT, LAYER], layout, hosts, steps=["fast"], method="sparse").steps["fast"]
    for ours, theirs in zip(sparse.parts, default.parts, strict=True):
        assert (ours.syncs, ours.round_trips) == (theirs.syncs, theirs.round_trips)
    assert sparse.parts[3].launches - default.parts[3].launches == 4  # the copy, a table and two kernels

    owned = 3 * WIDTH**2 / (8 * hosts)
    # The tolerances allow for the norms, the probes and the codec's tables.
    assert owned < sparse.lasting_gpu_bytes - default.lasting_gpu_bytes <= 2 * owned  # Its messages are smaller.
    assert sparse.gpu_bytes - sparse.gpu_bytes_in_passes <= 4.01 * owned
    for name in ("upload_bytes", "download_bytes"):  # half of each other host's gradient, in bfloat16
        added = getattr(sparse.parts[2], name) - getattr(default.parts[2], name)
        assert added == pytest.approx((hosts - 1) * owned, rel=0.02)


@pytest.mark.long
@pytest.mark.parametrize("layout", ["FSDP2", "ZeRO-3"])
def test_the_counts_of_sparse_are_those_of_the_manual(layout: str) -> None:
    counts = count(MODELS["8B"], layout.lower().replace("-", ""), HOSTS["8B"], steps=["fast"], method="sparse")
    step = counts.steps["fast"]
    *_, last, update = step.parts
    sizes = last.upload_bytes, last.download_bytes, step.gpu_bytes_in_passes, step.gpu_bytes, counts.pinned_bytes
    (line,) = re.findall(rf"^\| 8B, {layout}, `sparse` \| (.+) \|$", BENCHMARKS.read_text("utf-8"), re.MULTILINE)
    found = [last.launches, update.launches, *(nbytes / 1e9 for nbytes in sizes)]
    assert found == pytest.approx(list(map(float, re.split("[|/]", line))), rel=0.02)  # for rounding


@pytest.mark.long
@pytest.mark.parametrize(
    ("model", "layout", "most_launches", "most_gigabytes"),
    [
        ("8B", "FSDP2", 700, {"torch_bytes": 20}),
        ("8B", "ZeRO-3", 3000, {}),
        ("70B", "FSDP2", 3500, {"upload_bytes": 40, "download_bytes": 13.5}),
    ],
)
def test_the_counts_are_those_of_the_manual(
    model: str, layout: str, most_launches: int, most_gigabytes: dict[str, float]
) -> None:
    """The limits are those of a middle micro-batch."""
    counts = count(MODELS[model], layout.lower().replace("-", ""), HOSTS[model], steps=["fast"])
    parts = counts.steps["fast"].parts[:3]
    assert parts[1].launches <= most_launches
    for name, limit in most_gigabytes.items():
        assert getattr(parts[1], name) <= 1e9 * limit, name
    peaks = [counts.steps[name].gpu_bytes for name in ("fast", "first")]
    assert max(peaks) + nccl_buffers(HOST_SIZE) <= 1.2e9

    lines = re.findall(rf"^\| {model}, {layout} \| (.+) \|$", BENCHMARKS.read_text("utf-8"), re.MULTILINE)
    (_, *calls), _, moved, sizes = (line.split(" | ") for line in lines)
    # The tolerances allow for rounding, and for other versions of torch.
    for name, cell in zip(("launches", "syncs", "round_trips"), calls, strict=True):
        assert [getattr(part, name) for part in parts] == pytest.approx(list(map(int, cell.split("/"))), rel=0.01), name
    for name, cell in zip(("torch", "triton", "nccl", "upload", "download"), moved, strict=True):
        found = [getattr(part, f"{name}_bytes") / 1e9 for part in parts]
        assert found == pytest.approx(list(map(float, cell.split("/"))), rel=0.01, abs=0.06), name
    found = [nbytes / 1e9 for nbytes in (*peaks, nccl_buffers(HOST_SIZE), counts.pinned_bytes)]
    assert found == pytest.approx(list(map(float, sizes)), rel=0.02)
