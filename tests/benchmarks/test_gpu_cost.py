"""The counted GPU costs of a step match the figures that the planner ships with. Times are not tested."""

from __future__ import annotations

import json
import sys
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
import torch

if sys.platform != "linux" or torch.cuda.is_available():
    pytest.skip("the simulated GPU needs Linux and Triton's interpreter", allow_module_level=True)
pytest.importorskip("triton")

from benchmarks.gpu_cost.counting import SMALL, CountingDevice
from benchmarks.gpu_cost.device import CUDA
from benchmarks.gpu_cost.replicated import DATA, MODELS, Counts, count, cpu_seconds
from benchmarks.gpu_cost.step import Setup
from decent_opt.native import gpu

ADVICE = "If this is intended, run `python -m benchmarks.gpu_cost --write`."


def added(model: str, setup: Setup) -> Counts:
    return count(MODELS[model], setup).added_to(count(MODELS[model], replace(setup, method="none")))


def case(row: SimpleNamespace) -> Any:
    name = f"{row.model}-{row.layout}-{row.dtype}"
    return pytest.param(row, id=name, marks=[] if name.startswith("1B-ddp-float32") else [pytest.mark.long])


@pytest.mark.parametrize("row", [case(SimpleNamespace(**row)) for row in json.loads(DATA.read_text("utf-8"))])
def test_the_stored_counts_are_neither_exceeded_nor_stale(row: SimpleNamespace) -> None:
    counts = added(row.model, Setup("allreduce", row.layout, getattr(torch, row.dtype)))
    assert counts.parameters == row.parameters
    assert counts.syncs[0] == row.syncs[0], ADVICE
    pairs = {
        "launches of the training thread": (counts.launches[0], row.launches[0]),
        "launches of the message thread": (counts.launches[1], row.launches[1]),
        "syncs of the message thread": (counts.syncs[1], row.syncs[1]),
        "traffic": (counts.bytes_per_parameter, row.bytes_per_parameter),
        "memory": (counts.peak_bytes, row.peak_bytes),
    }
    for name, (found, stored) in pairs.items():
        # 3% allow for other versions of torch, and for rounding. Launches include the uploads of address tables that
        # are not cached yet, which vary by one or two per bucket with the addresses of temporary tensors.
        margin = 1.15 if name.startswith("launches") else 1.03
        assert 0.8 * stored <= found <= margin * stored, f"{name}: {found}, stored {stored}. {ADVICE}"


def test_the_device_counts_known_operations_exactly() -> None:
    numel = 10**9
    device = CountingDevice()
    with device.installed():
        x = torch.empty(numel, device=CUDA)
        y = x + 1
        y[: numel // 2].mul_(2)
        del y
        x.to(torch.bfloat16)
        assert float(x.sum()) == 0
        torch.empty(numel, pin_memory=True).copy_(x, non_blocking=True)
        torch.empty(8).copy_(x[:8], non_blocking=True)  # pageable memory makes it block
        work = device.take_work()
    assert work.launches == {"add": 1, "mul_": 1, "_to_copy": 1, "sum": 1, "copy to host": 2}
    assert work.syncs == {"_local_scalar_dense": 1, "copy to host": 1}
    assert work.torch_bytes.total() == (8 + 4 + 6 + 4 + 4) * numel + 4 + 32
    assert device.memory.take_peak() == 8 * numel
    assert x.is_cpu


def test_a_foreach_copy_is_fused_only_within_the_device() -> None:
    device = CountingDevice()
    with device.installed():
        on_device = torch.empty(3, 2 * SMALL, device=CUDA).unbind()
        on_host = torch.empty(3, 2 * SMALL, pin_memory=True).unbind()
        torch._foreach_copy_(on_device, on_host, non_blocking=True)
        torch._foreach_copy_(on_host[:2], on_device[:2])
        torch._foreach_copy_(on_device, on_device[::-1])
        work = device.take_work()
    assert work.launches == {"copy to device": 3, "copy to host": 2, "_foreach_copy_": 1}
    assert work.syncs == {"copy to host": 2}


def test_a_skipped_copy_to_the_host_reads_as_zeros() -> None:
    """The package may branch on such a copy, so stale memory would change the counts."""
    torch.use_deterministic_algorithms(True)  # fills uninitialized memory with NaN
    try:
        with CountingDevice().installed():
            copy = torch.zeros(2 * SMALL, device=CUDA).cpu()
    finally:
        torch.use_deterministic_algorithms(False)
    assert not copy.any()


def test_the_traffic_of_a_triton_kernel_is_measured() -> None:
    device = CountingDevice()
    device.interprets = True
    with device.installed():
        gpu.uniform_(0, torch.empty(1000, 4, device=CUDA))
        assert device.take_work().triton_bytes == {"triton uniform": 16_000}


@pytest.mark.long
@pytest.mark.parametrize("method", ["cpd", "allreduce"])
def test_the_timed_model_launches_the_kernels_of_the_counted_one(method: str) -> None:
    """`cpu_seconds` raises otherwise."""
    setup = Setup(method, "fsdp2")
    assert cpu_seconds(MODELS["1B"], setup, count(MODELS["1B"], setup))[0] > 0


@pytest.mark.long
@pytest.mark.parametrize(("workers", "host_size"), [(2, 1), (3, 1), (8, 8)])
def test_the_quantized_all_reduce_meets_its_targets(workers: int, host_size: int) -> None:
    counts = added("1B", Setup("allreduce", workers=workers, host_size=host_size))
    buckets = 65  # at least, with DDP's default size
    assert 3 * buckets <= sum(counts.launches) <= 1000
    assert 4 < counts.bytes_per_parameter <= 30
    assert 0 < counts.peak_bytes <= 3 * 4 * counts.parameters / buckets
