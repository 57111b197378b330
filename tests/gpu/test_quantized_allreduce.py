"""The quantized all-reduce on the fake CUDA device: values, launches, host synchronization and the order of streams."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, TypeVar
from unittest import mock

import pytest
import torch
from torch import Tensor

from decent_opt.algorithms.gradient_allreduce.quantized import QuantizedAllReduce
from decent_opt.communication import Traffic
from decent_opt.communication.background import Background
from decent_opt.communication.distributed import DistributedTransport
from decent_opt.communication.loopback import LoopbackTransport, LoopbackWorld
from decent_opt.compression import hadamard
from decent_opt.compression.hadamard import MessageLayout
from decent_opt.compression.tiles import Matrix, tiles_of
from decent_opt.native import hadamard_gpu
from decent_opt.testing import run_ranks
from tests.gpu import fake
from tests.gpu.fake import DEVICE, Log, fake_cuda, fake_triton, to_cuda
from tests.helpers.combinations import quick

pytest.importorskip("triton")
pytestmark = [
    pytest.mark.skipif(torch.cuda.is_available(), reason="test_quantized_cuda.py uses the real device"),
    pytest.mark.filterwarnings("ignore:(divide by zero|invalid value|overflow) encountered"),  # Triton's interpreter
]
T = TypeVar("T")


class AsNCCL(DistributedTransport):
    """Rank 0 of a stream-ordered group whose other ranks always agree. It only records what is posted."""

    def __init__(self, size: int) -> None:
        self.rank = 0
        self.size = size
        self.session = "session"
        self.streams: list[object] = []
        self.received: list[Tensor] = []

    def is_stream_ordered(self, device: torch.device) -> bool:
        return True

    def post(self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor], round: int) -> Any:
        self.streams.append(torch.cuda.current_stream())
        self.received += receives.values()
        return mock.Mock(wait=Traffic)

    def average_(self, tensors: Sequence[Tensor]) -> int:
        return 0

    def gather(self, item: object) -> list[object]:
        return [item] * self.size


@pytest.fixture(autouse=True)
def future_devices() -> Iterator[list[Any]]:
    """Run on the fake device, and collect the `devices` of the futures, which a build without CUDA would refuse."""
    seen = []

    class Future(torch.futures.Future[T]):
        def __init__(self, devices: list[torch.device]) -> None:
            seen.append(devices)
            super().__init__()

    with fake_cuda(), mock.patch.object(torch.futures, "Future", Future):
        yield seen


@contextmanager
def logged() -> Iterator[Log]:
    with fake.Mode():
        yield Log.begin()


def matrices_of(count: int, rows: int) -> list[Matrix]:
    """Return `count` matrices, each followed by its bias."""
    size = rows * 64 + 64
    return [m for i in range(count) for m in (Matrix(i * size, rows, 64), Matrix(i * size + rows * 64, 1, 64))]


def gradient(matrices: list[Matrix], seed: int = 0) -> Tensor:
    return torch.randn(sum(matrix.numel for matrix in matrices), generator=torch.Generator().manual_seed(seed))


@pytest.mark.parametrize(("workers", "host_size", "launches"), [(2, 1, 2), (4, 1, 5), (2, 4, 3), (4, 2, 6)])
@pytest.mark.parametrize("count", [16, 100])
def test_a_bucket_takes_a_fixed_number_of_launches_and_never_blocks_the_host(
    workers: int, host_size: int, launches: int, count: int, future_devices: list[Any]
) -> None:
    transport = AsNCCL(workers)
    allreduce = QuantizedAllReduce(transport, intra_node=AsNCCL(host_size))
    matrices = matrices_of(count, rows=32)
    buffer = to_cuda(gradient(matrices))
    with fake_triton(run=False):
        for _ in range(workers + 1):  # each step uploads the table of one more share
            with logged() as log:
                assert allreduce.start(buffer, matrices).wait() is buffer
                allreduce.end_step()
            assert not log.stops
    assert log.kernels == launches
    assert future_devices[-1] == [DEVICE]
    assert torch.cuda.current_stream() not in transport.streams


def test_buckets_share_their_scratch_memory() -> None:
    transport = AsNCCL(2)
    host = AsNCCL(2)
    allreduce = QuantizedAllReduce(transport, intra_node=host)
    matrices = matrices_of(4, rows=32)
    buffers = [to_cuda(gradient(matrices)) for _ in range(3)]
    with fake_triton(run=False), fake.Mode():
        for buffer in buffers:
            allreduce.start(buffer, matrices)
    received = transport.received + host.received[::2]  # the all-gather receives into the bucket
    assert len(received) == 6
    assert len({tensor.inner.untyped_storage().data_ptr() for tensor in received}) == 1


def test_each_stream_has_its_own_table() -> None:
    layout = MessageLayout(list(tiles_of(Matrix(0, 16, 16))), 4, torch.float32)
    table = layout.table(DEVICE)
    with torch.cuda.stream(torch.cuda.Stream()):
        assert layout.table(DEVICE) is not table
    assert layout.table(DEVICE) is table


def test_an_exchange_on_the_thread_waits_for_its_own_buffer_and_not_for_later_ones() -> None:
    background = Background(mock.Mock())
    buffer = to_cuda(torch.zeros(1))
    computed: list[int] = []
    seen: list[list[int]] = []
    submitted = threading.Event()
    background.run(lambda: submitted.wait(10), buffer)
    for bucket in range(3):
        torch.cuda.current_stream().put(lambda bucket=bucket: computed.append(bucket))
        background.run(lambda: seen.append(list(computed)), buffer)
    submitted.set()
    background.wait()
    background.close()
    assert seen == [[0], [0, 1], [0, 1, 2]]


def averaged(rank: int, matrices: list[Matrix], across: list[LoopbackWorld], hosts: list[LoopbackWorld]) -> Tensor:
    host, local_rank = divmod(rank, len(across))
    transport = LoopbackTransport(across[local_rank], host)
    allreduce = QuantizedAllReduce(transport, intra_node=LoopbackTransport(hosts[host], local_rank))
    buffer = to_cuda(gradient(matrices, seed=rank))
    with fake.Mode():
        allreduce.average_flat_(buffer, matrices)
    return buffer.cpu()


@pytest.mark.parametrize(("workers", "host_size"), quick([(2, 2)], [(2, 2), (3, 1), (3, 2)]))
def test_ranks_get_the_same_mean_from_the_kernels(
    workers: int, host_size: int, caplog: pytest.LogCaptureFixture
) -> None:
    ranks = workers * host_size
    matrices = matrices_of(2, rows=16)
    across = [LoopbackWorld(workers) for _ in range(host_size)]
    hosts = [LoopbackWorld(host_size) for _ in range(workers)]
    with fake_triton(), mock.patch.object(hadamard_gpu, "encode", wraps=hadamard_gpu.encode) as encode:
        assert hadamard._uses_triton(to_cuda(torch.zeros(1)), 4)  # once, instead of in every thread
        encode.reset_mock()
        results = run_ranks(averaged, ranks, "loopback", (matrices, across, hosts))
    assert not caplog.records
    assert encode.call_count >= ranks
    assert all(torch.equal(result, results[0]) for result in results)
    mean = sum(gradient(matrices, seed) for seed in range(ranks)) / ranks
    assert (results[0] - mean).norm() < 0.16 * mean.norm()  # two quantizations, each with an error of about 0.1


@pytest.mark.parametrize("fault", quick(["raises"], ["raises", "other seeds", "other rounding"]))
def test_faulty_kernels_are_replaced_by_torch_with_one_warning(fault: str, caplog: pytest.LogCaptureFixture) -> None:
    encode = hadamard_gpu.encode
    decode_mean = hadamard_gpu.decode_mean
    name, replacement = {
        "raises": ("encode", mock.Mock(side_effect=RuntimeError("no compiler"))),
        "other seeds": ("encode", lambda *args: encode(*args[:-1], 99)),
        "other rounding": ("decode_mean", lambda *args: (decode_mean(*args), args[-1].mul_(1 + 2**-23))),
    }[fault]
    matrices = matrices_of(1, rows=16)
    layout = MessageLayout([tile for matrix in matrices for tile in tiles_of(matrix)], 4, torch.float32)
    expected = torch.empty(layout.nbytes, dtype=torch.uint8)
    hadamard.encode_in_torch(gradient(matrices), layout, expected, 0)
    message = to_cuda(torch.zeros_like(expected))
    random_state = torch.get_rng_state()
    with fake_triton(), fake.Mode(), mock.patch.object(hadamard_gpu, name, replacement):
        for _ in range(2):
            hadamard.encode(to_cuda(gradient(matrices)), layout, message, 0)
    assert torch.equal(message.cpu(), expected)
    assert ["Triton" in record.message for record in caplog.records] == [True]
    assert torch.equal(torch.get_rng_state(), random_state)


def test_records_have_the_times_of_the_device_without_a_synchronization() -> None:
    allreduce = QuantizedAllReduce(AsNCCL(2))
    matrices = matrices_of(2, rows=32)
    buffer = to_cuda(gradient(matrices))
    with fake_triton(run=False), logged() as log:
        for _ in range(12):
            allreduce.start(buffer, matrices)
            allreduce.end_step()
    assert not log.stops
    first, *_, last = allreduce.monitor.records
    assert not first.wait_seconds
    assert (last.encode_seconds, last.wait_seconds, last.decode_seconds) == (0.001, {-1: 0.001}, 0.001)
