"""The race checker reports small programs that break CUDA's rules, and accepts their corrected versions."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
from torch import Tensor

from decent_opt.communication import connect
from decent_opt.communication.message_thread import MessageThread
from decent_opt.native import gpu
from tests.gpu.checking import checked, run_checked
from tests.gpu.fake import DEVICE, Log, fake_cuda, fake_triton
from tests.gpu.races import RaceError

pytestmark = pytest.mark.skipif(torch.cuda.is_available(), reason="needs the fake device")


@pytest.fixture(autouse=True)
def device() -> Iterator[None]:
    with fake_cuda():
        yield


def overlapping_rows(x: Tensor, side: Any, is_correct: bool) -> None:
    with torch.cuda.stream(side):
        x[:2].add_(1)
    x.view(torch.uint8).view(-1)[32 if is_correct else 31 :].sum()


def overlapping_columns(x: Tensor, side: Any, is_correct: bool) -> None:
    with torch.cuda.stream(side):
        x[:, :2].sum()
    torch._foreach_zero_([x[:, 2 if is_correct else 1]])


def early_event(x: Tensor, side: Any, is_correct: bool) -> None:
    event = side.record_event()
    with torch.cuda.stream(side):
        x.add_(1)
        if is_correct:
            event.record()
    event.wait()
    x.sum()


def early_free(x: Tensor, side: Any, is_correct: bool) -> None:
    temporary = x + 1
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        temporary[1].sum()
    if is_correct:
        temporary.record_stream(side)


def reused_allocation(x: Tensor, side: Any, is_correct: bool) -> None:
    fresh = torch.empty_like(x)
    fresh.record_stream(side)
    if is_correct:
        side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        fresh.zero_()


def early_host_read(x: Tensor, side: Any, is_correct: bool) -> None:
    with torch.cuda.stream(side):
        host = x.to("cpu", non_blocking=True)
    (side if is_correct else torch.cuda.current_stream()).synchronize()
    host.tolist()


def early_host_write_in_a_thread(x: Tensor, side: Any, is_correct: bool) -> None:
    host = torch.zeros(4, 4).pin_memory()
    x.copy_(host, non_blocking=True)
    if is_correct:
        x.sum().item()
    MessageThread()(host.zero_).result()


def future_without_devices(x: Tensor, side: Any, is_correct: bool) -> None:
    future = torch.futures.Future(devices=[DEVICE] if is_correct else [])
    with torch.cuda.stream(side):
        future.set_result(x.add_(1))
    future.then(lambda done: done.value().add_(1)).wait().sum()


def triton_store_through_a_table(x: Tensor, side: Any, is_correct: bool) -> None:
    pytest.importorskip("triton")
    with fake_triton(), torch.cuda.stream(side):
        gpu.add_squares_([x[0]], [x[1]], [x[2]], 1, 1, 1, 0, None)
    x[1 if is_correct else 0].sum()


def triton_load_after_free(x: Tensor, side: Any, is_correct: bool) -> None:
    pytest.importorskip("triton")
    skipped = x.sum()
    side.wait_stream(torch.cuda.current_stream())
    with fake_triton(), torch.cuda.stream(side):
        gpu.add_squares_([x[0]], [x[1]], [x[2]], 1, 1, 1, 0, skipped)
    if is_correct:
        torch.cuda.current_stream().wait_stream(side)


@pytest.mark.parametrize(
    "program",
    [
        overlapping_rows,
        overlapping_columns,
        early_event,
        early_free,
        reused_allocation,
        early_host_read,
        early_host_write_in_a_thread,
        future_without_devices,
        triton_store_through_a_table,
        triton_load_after_free,
    ],
)
def test_only_the_faulty_version_is_reported(program: Callable[[Tensor, Any, bool], None]) -> None:
    def run(is_correct: bool) -> None:
        with checked():
            x = torch.zeros(4, 4, device=DEVICE)
            torch.cuda.synchronize()
            program(x, torch.cuda.Stream(), is_correct)
            torch.cuda.synchronize()

    run(True)
    with pytest.raises(RaceError, match=program.__name__):
        run(False)


@pytest.mark.parametrize("row", [0, 1], ids=["send", "receive"])
def test_nccl_owns_its_buffers_until_the_wait(row: int) -> None:
    def work(rank: int, row: int) -> list[int]:
        x = torch.full((3, 1), rank, dtype=torch.uint8, device=DEVICE)
        pending = connect().post({1 - rank: x[0]}, {1 - rank: x[1]}, 0)
        if rank == 1:
            torch.cuda.synchronize()  # does not help rank 0
        connect().gather(None)
        x[row].zero_()
        pending.wait()
        return x[1].tolist()

    assert run_checked(lambda rank: work(rank, 2), 2) == [[1], [0]]
    with pytest.raises(RaceError, match="send and receive"):
        run_checked(lambda rank: work(rank, row), 2)


def test_the_log_counts_host_synchronizations_and_pcie_bytes() -> None:
    with checked():
        log = Log.begin()
        host = torch.zeros(10).pin_memory()
        x = host.to(DEVICE, non_blocking=True)
        host[:3].copy_(x[:3], non_blocking=True)
        event = torch.cuda.current_stream().record_event()
        assert not log.stops and not event.query()
        event.synchronize()
        event.synchronize()  # known to be complete
        torch.cuda.current_stream().synchronize()
        torch.cuda.synchronize()
    assert (log.stops.total(), log.bytes_to_device, log.bytes_to_host) == (3, 40, 12)
