"""Progress lines, on a clock that advances five seconds whenever it is read."""

from collections.abc import Iterator
from itertools import count
from unittest import mock

import pytest
import torch

from decent_opt.allreduce.sharded.group import ShardGroup
from decent_opt.communication import connect
from decent_opt.config import DecentConfig
from decent_opt.exchange.sharded import ShardedCollectives
from decent_opt.exchange.state import ExchangeState
from decent_opt.local_steps.averages.compressed_average import CompressedAverage, Hinted
from decent_opt.monitoring import progress
from decent_opt.monitoring.progress import Progress
from decent_opt.monitoring.wording import format_bytes
from decent_opt.replica.collectives import average_, broadcast_
from decent_opt.testing import run_ranks
from tests.allreduce.sharded.passes import NUMEL, Layers
from tests.helpers.reports import fresh_reports
from tests.monitoring.simulated import lines


@pytest.fixture(autouse=True)
def clock() -> Iterator[None]:
    with fresh_reports(), mock.patch.object(progress, "monotonic", count(0, 5).__next__):
        yield


def transfer(parts: int, size: int = 10**8, device: str = "cpu", prints: bool | None = None) -> None:
    shown = Progress("copying", parts * size, prints)
    for _ in range(parts):
        shown.advance(size, torch.device(device))


def test_a_long_transfer_prints_now_and_then_and_at_its_end(capsys) -> None:
    transfer(10)
    assert lines(capsys) == [
        "copying: 200 MB of 1 GB at 160 Mbit/s, about 40 s left",
        "copying: 800 MB of 1 GB at 160 Mbit/s, about 10 s left",
        "copying: 1 GB of 1 GB at 160 Mbit/s, done in 50 s",
    ]


def test_short_small_and_silenced_transfers_print_nothing(capsys, monkeypatch: pytest.MonkeyPatch) -> None:
    transfer(1)
    transfer(10, size=0)
    transfer(10, size=1000)
    transfer(10, prints=False)
    monkeypatch.setenv("DECENT_OPT_REPORT", "0")
    transfer(10)
    assert not lines(capsys)


def test_an_unknown_total(capsys) -> None:
    shown = Progress("filling", None)
    for _ in range(3):
        shown.advance(10**8)
    assert lines(capsys) == ["filling: 200 MB after 10 s"]


@pytest.mark.parametrize(("parts", "waits", "printed"), [(2, 0, 0), (4, 1, 0), (7, 3, 2)])
def test_only_large_transfers_wait_for_a_gpu(capsys, parts: int, waits: int, printed: int) -> None:
    with mock.patch.object(torch.cuda, "current_stream") as stream:
        transfer(parts, device="cuda")
    assert stream().synchronize.call_count == waits
    assert len(lines(capsys)) == printed


@pytest.mark.parametrize(("collective", "size"), [(average_, "16 kB"), (broadcast_, "8 kB")])
def test_collectives_show_progress_on_request(capsys, monkeypatch: pytest.MonkeyPatch, collective, size: str) -> None:
    monkeypatch.setattr(progress, "_QUIET_BYTES", 0)
    transport = mock.Mock(rank=0, size=2, average_=lambda tensors: 0)
    tensors = [torch.ones(1000, dtype=torch.bfloat16) for _ in range(4)]
    collective(transport, tensors, 2000)
    assert not lines(capsys)
    collective(transport, tensors, 2000, shows_progress=True)
    assert f"{size} of {size}" in lines(capsys)[-1]


@pytest.mark.parametrize(("workers", "spread"), [(2, 1.0), (2, 1e-4), (3, 1.0), (3, 1e-4)])
def test_a_compressed_average_shows_all_its_steps(capsys, monkeypatch, workers: int, spread: float) -> None:
    """Replicas that are close to each other send most in the steps after the first."""
    for name in ("_QUIET_BYTES", "_QUIET_SECONDS", "_LINE_SECONDS"):
        monkeypatch.setattr(progress, name, 0)

    def average(rank: int) -> int:
        values = 1 + spread * torch.randn(2**15, generator=torch.Generator().manual_seed(rank))
        run = CompressedAverage(connect())
        run._progress._prints = rank == 0
        return run.run_([Hinted(values, None, [torch.zeros_like(values)])])

    sent, *_ = run_ranks(average, workers, backend="loopback")
    printed = lines(capsys)
    assert not any("done" in line for line in printed)
    assert printed[-1].startswith(f"averaging the replicas: {format_bytes(sent)} after")


def test_only_the_first_forward_pass_counts_as_filling_the_cache() -> None:
    def train(rank: int) -> None:
        sharded = ShardedCollectives(DecentConfig(algorithm="allreduce"), ExchangeState(4, False))
        model = Layers(sharded.add(ShardGroup([[0], [1]], connect(), lambda *_, **__: connect())))
        for _ in range(3):
            sharded.begin_forward(is_training=True)
            model.gather(1)
            sharded.end_pass(is_backward=False)
            model.step()

    with mock.patch.object(Progress, "advance") as advance:
        run_ranks(train, 2, backend="loopback")
    sizes = [call.args[0] for call in advance.call_args_list]
    assert sizes == pytest.approx([2 * NUMEL] * 2, abs=64)  # A message has a header.
