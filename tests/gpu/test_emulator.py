"""The emulated GPU reports small programs that break CUDA's rules, and accepts their corrected versions."""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
import threading
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from emulated_gpu import build
from emulated_gpu.activation import KERNEL_PATCHES
from emulated_gpu.checks import counted, take_findings
from torch.distributed.device_mesh import init_device_mesh

from decent_opt.testing import run_ranks
from tests.helpers.sources import PACKAGE

emulated = pytest.mark.emulated


def overlapping_rows(x, side, is_correct):
    with torch.cuda.stream(side):
        x[:2].add_(1)
    x.view(torch.uint8).view(-1)[32 if is_correct else 31 :].sum()


def overlapping_columns(x, side, is_correct):
    with torch.cuda.stream(side):
        x[:, :2].sum()
    torch._foreach_zero_([x[:, 2 if is_correct else 1]])


def scattered_stores(x, side, is_correct):
    """Store to every other byte, as Triton kernels may. Comparing all pairs of ranges would exceed the time limit."""
    count = 200_000
    buffer = x.new_empty(2 * count, dtype=torch.uint8)
    torch.cuda.synchronize()
    even = [(begin, begin + 1) for begin in range(buffer.data_ptr(), buffer.data_ptr() + 2 * count, 2)]
    odd = [(begin + 1, end + 1) for begin, end in even]
    with torch.cuda.stream(side):
        build.native().launch_at("store", [], even)
    build.native().launch_at("load and store", [] if is_correct else [even[count // 3]], odd)
    torch.cuda.synchronize()


def early_event(x, side, is_correct):
    event = side.record_event()
    with torch.cuda.stream(side):
        x.add_(1)
        if is_correct:
            event.record()
    event.wait()
    x.sum()


def early_free(x, side, is_correct):
    temporary = x + 1
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        temporary[1].sum()
    if is_correct:
        temporary.record_stream(side)
    del temporary
    x + 2


def early_resize(x, side, is_correct):
    with torch.cuda.stream(side):
        x.sum()
    if is_correct:
        torch.cuda.current_stream().wait_stream(side)
    x.untyped_storage().resize_(0)  # as FSDP frees its parameters
    torch.ones(4, device="cuda")


def reused_allocation(x, side, is_correct):
    x + 1
    fresh = torch.empty_like(x)
    fresh.record_stream(side)
    if is_correct:
        side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        fresh.zero_()


def early_host_access(access):
    def early_host_access(x, side, is_correct):
        with torch.cuda.stream(side):
            host = x.to("cpu", non_blocking=True)
        (side if is_correct else torch.cuda.current_stream()).synchronize()
        access(host[1])

    return early_host_access


def early_host_write_in_a_thread(x, side, is_correct):
    def early_host_write_in_a_thread():
        host.zero_()

    host = torch.zeros(4, 4).pin_memory()
    x.copy_(host, non_blocking=True)
    host.sum()  # Two reads do not race.
    if is_correct:
        x.sum().item()
    thread = threading.Thread(target=early_host_write_in_a_thread)
    thread.start()
    thread.join()


def future_without_devices(x, side, is_correct):
    future = torch.futures.Future(devices=[x.device] if is_correct else [])
    with torch.cuda.stream(side):
        future.set_result(x.add_(1))
    future.then(lambda done: done.value().add_(1)).wait().sum()


def collective_without_wait(x, side, is_correct):
    work = dist.all_reduce(x, async_op=True)
    if is_correct:
        work.wait()
    x.sum()


def gloo_collective_without_wait(x, side, is_correct):
    work = dist.all_reduce(x, group=dist.new_group(backend="gloo"), async_op=True)
    if is_correct:
        work.wait()
    x.sum()


def growing_tensor(x, side, is_correct):
    with torch.cuda.stream(side):
        x.add_(1)
    x.record_stream(side)
    if is_correct:
        torch.cuda.current_stream().wait_stream(side)
    x.resize_(100)


def collective_on_another_stream(x, side, is_correct):
    with torch.cuda.stream(side):
        dist.all_reduce(x)
    if is_correct:
        torch.cuda.current_stream().wait_stream(side)
    x.sum()


def buffer_of_a_send(x, side, is_correct):
    works = dist.batch_isend_irecv([dist.P2POp(dist.isend, x[0], 0), dist.P2POp(dist.irecv, x[1], 0)])
    x[2 if is_correct else 0].zero_()
    works[0].wait()


def future_of_a_collective(x, side, is_correct):
    """Only `wait` orders the current stream, and a callback runs on a stream of its own."""
    future = dist.all_reduce(x, async_op=True).get_future().then(lambda done: done.value()[0].div_(2))
    if is_correct:
        future.wait()
    x.sum()


def callback_after_free(x, side, is_correct):
    def divide(done):
        if is_correct:
            divisor.record_stream(torch.cuda.current_stream())
        return done.value()[0].div_(divisor)

    divisor = x + 1
    dist.all_reduce(x, async_op=True).get_future().then(divide)
    divisor = None
    torch.ones(4, device="cuda")


@pytest.fixture(scope="module")
def nccl():
    dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


RACES = [overlapping_rows, overlapping_columns, early_event, reused_allocation, early_host_write_in_a_thread]
RACES += [future_without_devices, collective_without_wait, collective_on_another_stream, buffer_of_a_send]
RACES += [future_of_a_collective, gloo_collective_without_wait, growing_tensor, scattered_stores]
HOST_ACCESSES = [torch.sum, torch.clone, torch.Tensor.tolist, torch.Tensor.numpy, torch.Tensor.data_ptr, pickle.dumps]


@emulated
@pytest.mark.parametrize(
    ("kind", "program"),
    [
        *(("race", program) for program in (*RACES, *map(early_host_access, HOST_ACCESSES))),
        *(("use after free", program) for program in (early_free, early_resize, callback_after_free)),
    ],
)
def test_only_the_faulty_version_is_reported(nccl, kind, program):
    def findings(is_correct):
        x = torch.zeros(4, 4, device="cuda")
        torch.cuda.synchronize()
        program(x, torch.cuda.Stream(), is_correct)
        torch.cuda.synchronize()
        return take_findings()

    assert findings(True) == []
    found = findings(False)
    assert found and all(text.startswith(f"{kind}: ") and "test_emulator.py" in text for text in found)


def download_during_a_send(rank):
    host = torch.zeros(4).pin_memory()
    work = (dist.isend if rank == 0 else dist.irecv)(host, 1 - rank)
    if rank == 0:
        host.copy_(torch.ones(4, device="cuda"), non_blocking=True)
    work.wait()
    torch.cuda.synchronize()


@emulated
def test_gloo_uses_pinned_memory_until_the_wait(ranks):
    ranks.run(download_during_a_send, 2)
    (finding,) = take_findings()
    assert finding.startswith("race: [host] send")


@emulated
@pytest.mark.parametrize(
    "mix",
    [
        lambda x: x + torch.ones(4),
        lambda x: x + torch.ones(4, device="cuda:1"),
        lambda x: x.normal_(generator=torch.Generator()),
        lambda x: torch.ones(()).add_(x[0]),
        lambda x: x.masked_fill(torch.tensor(True), 0),
    ],
)
def test_devices_do_not_mix(monkeypatch, mix):
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "2")
    x = torch.ones(4, device="cuda") * torch.tensor(2)  # A scalar may be on the host.
    with pytest.raises(RuntimeError, match="same device"):
        mix(x)
    assert take_findings()[0].startswith("device mismatch")


@emulated
@pytest.mark.parametrize(
    ("fault", "message"),
    [
        (lambda x: dist.all_reduce(x[::2]), "must be contiguous"),
        (lambda x: dist.broadcast(x.short(), 0), "not supported for NCCL"),
        (lambda x: x[1:].copy_(x[:-1]), "single memory location"),
        (lambda x: x[1:].add_(x[:-1]), "single memory location"),
    ],
)
def test_what_cuda_rejects_is_rejected(nccl, fault, message):
    with pytest.raises(Exception, match=message):
        fault(torch.ones(4, device="cuda"))


@emulated
def test_conjugate_views_keep_their_meaning():
    z = torch.tensor([1 + 2j], device="cuda")
    assert ((z * z.conj()).item(), z.conj().imag.item()) == (5, -2)


@emulated
def test_dividing_by_a_number_multiplies_by_its_reciprocal():
    values = torch.arange(100.0)
    assert not torch.equal(values / 3, values * (1 / 3))
    assert torch.equal((values.cuda() / 3).cpu(), values * (1 / 3))
    assert torch.equal(values.cuda().div_(3).cpu(), values * (1 / 3))


def test_uninitialized_memory_is_nan():
    assert torch.empty(4, device="cuda").isnan().all()


@emulated
def test_launches_host_synchronizations_and_pcie_bytes_are_counted():
    host = torch.zeros(10).pin_memory()
    with counted() as counts:
        x = host.to("cuda", non_blocking=True)
        torch._foreach_add_(x.split(2), 1)
        host[:3].copy_(x[:3], non_blocking=True)
        event = torch.cuda.current_stream().record_event()
        assert not event.query()
        event.synchronize()
        event.synchronize()  # known to be complete
        x[x > 0]
        x.to("cpu")
    assert (counts.launches, counts.syncs.total(), counts.bytes_to_device, counts.bytes_to_host) == (6, 3, 40, 52)


def collectives(rank, backend, device):
    """Return the results of all kinds of collectives, on small integers so that their sums are exact."""
    group = dist.new_group(backend=backend)
    x = torch.arange(6.0, device=device) + 10 * rank
    results = [x.clone() for _ in range(5)] + [x.new_empty(18), x.new_empty(2), x.new_empty(2)]
    dist.all_reduce(results[0], group=group)
    dist.all_reduce(results[1], dist.ReduceOp.MAX, group=group)
    dist.broadcast(results[2], 1, group=group)
    dist.reduce(results[3], 2, group=group)
    dist.all_to_all_single(results[4], x, group=group)
    dist.all_gather(list(results[5].view(3, 6)), x, group=group)
    dist.reduce_scatter(results[6], list(x.view(3, 2)), group=group)
    dist.scatter(results[7], list(x.view(3, 2)) if rank == 1 else None, 1, group=group)
    results[3] *= rank == 2  # The others' buffers are undefined.
    return torch.cat(results).tolist()


@emulated
@pytest.mark.parametrize("backend", ["nccl", "gloo"])
def test_collectives_compute_what_they_do_on_the_cpu(ranks, backend):
    assert ranks.run(collectives, 3, (backend, "cuda")) == ranks.run(collectives, 3, ("gloo", "cpu"))


def split_sums(rank, store):
    dist.destroy_process_group()
    dist.init_process_group("nccl", f"file://{store}", rank=rank, world_size=4, device_id=torch.device("cuda", 0))
    sums = [torch.tensor(rank, device="cuda") for _ in range(2)]
    for total, group in zip(sums, init_device_mesh("cuda", (2, 2)).get_all_groups(), strict=True):
        dist.all_reduce(total, group=group)
    return [total.item() for total in sums]


@emulated
def test_a_mesh_splits_a_communicator_that_is_bound_to_a_device(tmp_path):
    assert run_ranks(split_sums, 4, args=(tmp_path / "store",)) == [[2, 1], [4, 1], [2, 5], [4, 5]]


@emulated
def test_a_script_with_a_race_fails_and_says_where(tmp_path):
    script = tmp_path / "racy.py"
    script.write_text("import torch\nx = torch.ones(1).cuda()\nwith torch.cuda.Stream():\n    x += 1\nx += 1\n")
    environment = {name: value for name, value in os.environ.items() if name != "EMULATED_GPU_LOG"}
    done = subprocess.run([sys.executable, script], env=environment, capture_output=True, text=True, timeout=100)
    assert done.returncode == 1
    assert "racy.py:5 does not wait for" in done.stderr and "racy.py:4" in done.stderr


@emulated
@pytest.mark.parametrize("module", KERNEL_PATCHES)
def test_a_patched_module_can_be_imported_before_torch(module):
    code = f"import {module}, torch; assert torch.cuda.is_available()"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr


def test_the_pinned_torch_is_supported():
    """Otherwise an upgrade would silently skip all tests on the emulated GPU."""
    assert f"\ntorch=={build.TORCH_VERSION}." in Path(PACKAGE.parent, "constraints.txt").read_text("utf-8")


def test_a_cpu_build_is_named_as_the_reason_to_skip(monkeypatch):
    monkeypatch.setitem(build._BUILD, "cuda", None)
    assert "needs a CUDA build of torch" in build.why_unavailable()
