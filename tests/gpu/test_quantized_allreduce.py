"""The quantized all-reduce on CUDA: values, launches, host synchronizations and the order of streams."""

import threading
from contextlib import nullcontext
from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from emulated_gpu.checks import counted
from emulated_gpu.kernels import triton
from torch.utils.checkpoint import checkpoint

from decent_opt import QuantizedState, decentralize, quantized_hook
from decent_opt.collectives.buckets import Bucket
from decent_opt.communication.background import Background
from decent_opt.communication.distributed import DistributedTransport
from decent_opt.compression import hadamard
from decent_opt.compression.tiles import Matrix, tiles_of
from decent_opt.exchange.allreduce import QuantizedAllReduce
from decent_opt.native import gpu, hadamard_gpu
from tests.gpu.frameworks import HostRunsAhead, ddp, fsdp2, launched, network, on_hosts, relative_error
from tests.helpers.combinations import each_once, quick

pytest.importorskip("triton")
pytestmark = pytest.mark.filterwarnings("ignore:(divide by zero|invalid value|overflow) encountered")  # the interpreter


def matrices_of(count):
    """Return `count` matrices of 16 rows, each followed by its bias."""
    return [m for i in range(count) for m in (Matrix(i * 17 * 64, 16, 64), Matrix((i * 17 + 16) * 64, 1, 64))]


def gradient(matrices, seed=0):
    return torch.randn(sum(matrix.numel for matrix in matrices), generator=torch.Generator().manual_seed(seed))


def ddp_with_hook(around):
    return ddp(lambda _: QuantizedState(), quantized_hook, around=around)


@pytest.mark.gpu
@pytest.mark.parametrize(("hosts", "backend"), each_once([(0, 0, 1, 1), (0, 1, 2)], ["nccl", "gloo"]), ids=str)
def test_the_ddp_hook_gives_all_ranks_the_mean(ranks, hosts, backend):
    found = on_hosts(
        ranks, partial(ddp_with_hook, HostRunsAhead() if backend == "nccl" else nullcontext), hosts, backend
    )
    assert all(torch.equal(result, found[0]) for result in found)
    assert relative_error(found[0], on_hosts(ranks, ddp, hosts)[0]) < 0.2  # Each quantization's error is about 0.1.


def plain_module():
    """Return the gradients after a backward pass whose last layer is recomputed in a pass of its own."""
    model = network().cuda()
    optimizer = decentralize(model, torch.optim.SGD(model.parameters()), algorithm="allreduce")
    inputs = torch.full((8, model[0].in_features), 1.0 + dist.get_rank(), device="cuda")
    for _ in range(2):
        optimizer.zero_grad()
        with counted(all_threads=True) as counts:
            checkpoint(model[1], model[0](inputs), use_reentrant=True).square().mean().backward()
            gradients = torch.cat([p.grad.flatten() for p in model.parameters()])
            optimizer.step()
    assert not counts.syncs
    assert len(optimizer.monitor.records) == 2
    optimizer.close()
    return gradients.cpu()


@pytest.mark.gpu
def test_a_plain_module_gets_the_mean_in_its_backward_pass_and_the_host_does_not_wait(ranks):
    assert torch.equal(*on_hosts(ranks, plain_module))


@pytest.mark.gpu
@pytest.mark.parametrize("kernels", quick(["default"], ["default", "torch", "triton"]))
@pytest.mark.parametrize("train", [ddp, partial(fsdp2, replicas=2)], ids=["ddp", "hsdp"])
def test_replicas_get_the_mean_under_the_launcher(ranks, train, kernels):
    first, second = on_hosts(ranks, partial(launched, train), kernels=kernels)
    assert torch.equal(first, second)
    assert 0.01 < relative_error(first, on_hosts(ranks, train)[0]) < 0.2  # as above


def average_buckets(counts):
    """Return the last mean, and the launches that a bucket of each size takes once all tables are uploaded."""
    allreduce = QuantizedAllReduce.connect()
    launches = []
    for matrices in map(matrices_of, counts):
        for step in range(allreduce.transport.size + 1):  # Each step uploads the table of one more share.
            buffer = gradient(matrices, dist.get_rank()).cuda()
            with counted() as work:
                assert allreduce.start(Bucket(buffer, matrices)).wait() is buffer
            mean = buffer.cpu()  # The future alone must order this.
            assert not (step and work.syncs), work.syncs
        launches.append(work.launches)
    return mean, launches


# Two hosts need 3 kernels and 1 exchange, and more need 7 and 2. Averaging inside a host adds 1 and 2.
LAUNCHES = {(0, 1): 4, (0, 1, 2): 9, (0, 0, 1, 1): 7, (0, 0, 1, 1, 2, 2): 12}


@pytest.mark.emulated
@pytest.mark.parametrize(
    ("hosts", "kernels"),
    quick(
        [((0, 1), "triton"), ((0, 1, 2), "default"), ((0, 0, 1, 1), "default")],
        [(hosts, kernels) for hosts in LAUNCHES for kernels in ("default", "triton")],
    ),
    ids=str,
)
def test_a_bucket_takes_a_fixed_number_of_launches_and_never_blocks_the_host(ranks, hosts, kernels):
    counts = (1, 2) if kernels == "triton" else (16, 100)
    means, launches = zip(*on_hosts(ranks, partial(average_buckets, counts), hosts, kernels=kernels), strict=True)
    assert launches[0] == [LAUNCHES[hosts]] * 2
    assert all(torch.equal(mean, means[0]) for mean in means)
    exact = sum(gradient(matrices_of(counts[-1]), rank) for rank in range(len(hosts))) / len(hosts)
    assert relative_error(means[0], exact) < 0.16  # two quantizations, each with an error of about 0.1


def post_three_buckets():
    allreduce = QuantizedAllReduce.connect()
    matrices = matrices_of(4)
    buffers = [gradient(matrices).cuda() for _ in range(3)]
    allreduce.use_device(buffers[0].device)
    post = DistributedTransport.post
    received = []

    def record(transport, sends, receives, round):
        assert torch.cuda.current_stream() != torch.cuda.default_stream()
        received.extend(tensor for tensor in receives.values() if tensor.is_cuda)
        return post(transport, sends, receives, round)

    with mock.patch.object(DistributedTransport, "post", record):
        for buffer in buffers:
            allreduce.start(Bucket(buffer, matrices))
    assert len(received) == 9
    # The all-gather inside the host receives into the bucket.
    assert len({tensor.untyped_storage().data_ptr() for tensor in received + buffers}) == len(buffers) + 1


@pytest.mark.gpu
def test_buckets_share_their_scratch_memory_on_a_side_stream(ranks):
    on_hosts(ranks, post_three_buckets, (0, 0, 1, 1))


def time_steps():
    allreduce = QuantizedAllReduce.connect()
    matrices = matrices_of(2)
    buffer = gradient(matrices).cuda()
    for step in range(12):
        with counted() as work:
            allreduce.start(Bucket(buffer, matrices))
            allreduce.end_step()
        assert not (step and work.syncs), work.syncs
        if step == 8:
            torch.cuda.synchronize()  # The device catches up.
    first, *_, last = allreduce.monitor.records
    assert not first.wait_seconds
    assert (last.encode_seconds, last.wait_seconds, last.decode_seconds) == (0.001, {-1: 0.001}, 0.001)


@pytest.mark.emulated
def test_records_have_the_times_of_the_device_without_a_synchronization(ranks):
    on_hosts(ranks, time_steps)


@pytest.mark.gpu
def test_each_stream_has_its_own_table():
    layout = hadamard.MessageLayout(list(tiles_of(Matrix(0, 16, 16))), 4, torch.float32)
    device = torch.device("cuda", 0)
    table = layout.table(device)
    with torch.cuda.stream(torch.cuda.Stream()):
        assert layout.table(device) is not table
    assert layout.table(device) is table


@pytest.mark.emulated
def test_an_exchange_on_the_thread_waits_for_its_own_buffer_and_not_for_later_ones():
    background = Background(mock.Mock())
    buffer = torch.zeros(1, device="cuda")
    computed = []
    seen = []

    def exchange():
        torch.cuda.current_stream().synchronize()
        seen.append(sum(event.query() for event in computed))

    submitted = threading.Event()
    background.run(lambda: submitted.wait(10), buffer)
    for _ in range(3):
        buffer.add_(1)
        computed.append(torch.cuda.current_stream().record_event())
        background.run(exchange, buffer)
    submitted.set()
    background.wait()
    background.close()
    assert seen == [1, 2, 3]


@pytest.fixture
def self_tests():
    gpu.usable.cache_clear()
    with triton(self_tests=True):
        yield
    gpu.usable.cache_clear()


@pytest.mark.gpu
@pytest.mark.long
@pytest.mark.parametrize("dtype", hadamard_gpu.DTYPES, ids=str)
@pytest.mark.parametrize("bits", hadamard.BITS)
def test_the_kernels_pass_their_self_test(self_tests, bits, dtype):
    assert hadamard._uses_triton(torch.empty(1, dtype=dtype, device="cuda"), bits)


@pytest.mark.gpu
@pytest.mark.parametrize("fault", quick(["raises"], ["raises", "other seeds", "other rounding"]))
def test_faulty_kernels_are_replaced_by_torch_with_one_warning(self_tests, fault, caplog):
    encode = hadamard_gpu.encode
    decode_mean = hadamard_gpu.decode_mean
    name, replacement = {
        "raises": ("encode", mock.Mock(side_effect=RuntimeError("no compiler"))),
        "other seeds": ("encode", lambda *args: encode(*args[:-1], 99)),
        "other rounding": ("decode_mean", lambda *args: (decode_mean(*args), args[-1].mul_(1 + 2**-23))),
    }[fault]
    matrices = matrices_of(1)
    layout = hadamard.MessageLayout([tile for matrix in matrices for tile in tiles_of(matrix)], 4, torch.float32)
    expected = torch.empty(layout.nbytes, dtype=torch.uint8)
    hadamard.encode_in_torch(gradient(matrices), layout, expected, 0)
    message = torch.zeros_like(expected, device="cuda")
    random_state = torch.get_rng_state()
    with mock.patch.object(hadamard_gpu, name, replacement):
        for _ in range(2):
            hadamard.encode(gradient(matrices).cuda(), layout, message, 0)
    assert torch.equal(message.cpu(), expected)
    assert ["Triton" in record.message for record in caplog.records] == [True]
    assert torch.equal(torch.get_rng_state(), random_state)
