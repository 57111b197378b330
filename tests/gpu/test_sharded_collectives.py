"""The sharded collectives under the real frameworks on CUDA: values, memory, streams and host synchronizations."""

from contextlib import contextmanager
from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from emulated_gpu.checks import counted, take_findings
from torch.distributed.fsdp import MixedPrecision

from decent_opt.allreduce.sharded import planned_updates
from decent_opt.allreduce.sharded.cache import pieces_of
from decent_opt.allreduce.sharded.fast_path import FastPath
from decent_opt.allreduce.sharded.packed_copies import PackedCopies
from decent_opt.allreduce.sharded.reduce_scatter import QuantizedReduceScatter
from decent_opt.collectives.memory import MemoryPool
from decent_opt.collectives.scratch import Scratch
from decent_opt.integrations._internal.fsdp1.adapter import FSDP1Adapter
from tests.gpu.frameworks import fsdp1, fsdp2, launched, on_hosts, relative_error, zero
from tests.helpers.combinations import quick
from tests.integrations.engine_scripts import WINDOWS, matches_plain
from tests.integrations.engines import CountingFsdp1

pytestmark = pytest.mark.gpu
TWO_BY_TWO = (0, 0, 1, 1)
UNEQUAL = (0, 0, 1)
BF16 = {"mixed_precision": MixedPrecision(torch.bfloat16)}


def with_lasting_buffers(cache_device):
    allocate = MemoryPool.allocate
    buffers = []

    def record(*args):
        buffers.append(allocate(*args))
        return buffers[-1]

    with mock.patch.object(MemoryPool, "allocate", record):
        gradients = launched(fsdp2, cache_device=cache_device)
    return gradients, {"pinned" if buffer.is_pinned() else buffer.device.type for buffer in buffers}


@pytest.mark.parametrize(("cache_device", "expected"), [(None, "pinned"), ("gpu", "cuda")])
def test_lasting_buffers_are_in_host_memory_by_default(ranks, cache_device, expected):
    gradients, places = zip(*on_hosts(ranks, partial(with_lasting_buffers, cache_device), TWO_BY_TWO), strict=True)
    assert places == ({expected},) * 4
    plain = on_hosts(ranks, fsdp2, TWO_BY_TWO)
    assert 0.01 < relative_error(torch.cat(gradients, 1), torch.cat(plain, 1)) < 0.12  # The codec's error is 0.1.


@pytest.mark.parametrize(
    ("cache_device", "kernels"), quick([(None, "torch")], [(None, "torch"), ("gpu", "torch"), (None, "triton")])
)
def test_fsdp2_on_unequal_hosts_equals_the_plain_run(ranks, cache_device, kernels):
    train = partial(launched, fsdp2, lossless=True, cache_device=cache_device)
    # Only the order of the sums differs.
    torch.testing.assert_close(on_hosts(ranks, train, UNEQUAL, kernels=kernels), on_hosts(ranks, fsdp2, UNEQUAL))


def with_small_windows(train):
    with (
        mock.patch.object(planned_updates, "WINDOW_BYTES", 3000),
        mock.patch.object(PackedCopies, "upload", autospec=True, side_effect=PackedCopies.upload) as upload,
    ):
        gradients = launched(train, lossless=True, micro_batches=3)
    assert {call.args[1].dtype for call in upload.call_args_list} == {torch.bfloat16, torch.float32}
    return gradients


def test_windows_and_packed_copies_of_four_hosts_equal_the_plain_run(ranks):
    train = partial(fsdp2, 5)
    hosts = (0, 1, 2, 3)
    torch.testing.assert_close(
        on_hosts(ranks, partial(with_small_windows, train), hosts), on_hosts(ranks, train, hosts)
    )


def zero2_with_posted_gradients():
    post_held = QuantizedReduceScatter.post_held
    with mock.patch.object(QuantizedReduceScatter, "post_held", autospec=True, side_effect=post_held) as spy:
        launched(partial(zero, 2))
    assert spy.called


@pytest.mark.long
def test_zero2_sends_during_the_backward_pass_without_a_race(ranks):
    on_hosts(ranks, zero2_with_posted_gradients, UNEQUAL)


def synchronizations_of_last_step(layers):
    micro_batches = []

    @contextmanager
    def count():
        with counted(all_threads=True) as counts:
            yield
        micro_batches.append(counts.syncs)

    launched(partial(fsdp2, layers, around=count))
    return micro_batches[-2:]


@pytest.mark.emulated
@pytest.mark.parametrize(
    ("layers", "kernels"), quick([(1, "default"), (6, "default")], [(1, "default"), (6, "default"), (2, "triton")])
)
def test_host_synchronizations_do_not_grow_with_the_model(ranks, layers, kernels):
    for syncs in on_hosts(ranks, partial(synchronizations_of_last_step, layers), kernels=kernels):
        assert [of_micro_batch.total() for of_micro_batch in syncs] == [3, 2], syncs


@pytest.mark.long
@pytest.mark.parametrize(
    ("hosts", "strategy", "settings"),
    [
        (
            TWO_BY_TWO,
            "FULL_SHARD",
            BF16 | {"use_orig_params": True, "forward_prefetch": True, "limit_all_gathers": False},
        ),
        ((0, 1), "SHARD_GRAD_OP", {}),
        ((0, 1), "NO_SHARD", {}),
        ((0, 1, 2, 3), "HYBRID_SHARD", BF16),
    ],
)
def test_there_is_no_race_between_fsdp1s_streams(ranks, hosts, strategy, settings):
    on_hosts(ranks, partial(launched, partial(fsdp1, strategy, **settings), lossless=True), hosts)


@pytest.mark.long
def test_fsdp1_gathers_uncached_weights_beside_its_reductions_without_a_race(ranks):
    on_hosts(ranks, partial(launched, partial(fsdp1, layers=4), cache_gb=1e-9), TWO_BY_TWO)
    assert not take_findings()


def test_pieces_are_read_from_any_device_and_dtype_without_a_wait():
    values = torch.randn(6, 50, generator=torch.Generator().manual_seed(0), device="cpu")
    parts = {
        "in place": [values[0].bfloat16().cuda()],
        "cast": [values[1].cuda(), values[2].half().cuda()],
        "offloaded": [values[3].pin_memory(), values[4].bfloat16().pin_memory()],
        "pageable": [values[5]],
    }
    pieces = pieces_of([(key, 50 * len(own)) for key, own in parts.items()], torch.bfloat16)
    fast_path = FastPath(mock.Mock(), mock.Mock(), mock.Mock())
    fast_path._device = parts["in place"][0].device
    fast_path._sources = {piece: partial(parts.get, piece.key) for piece in pieces}
    with counted() as counts:
        found = fast_path.read(pieces)
    assert found[0] is parts["in place"][0] and not counts.syncs
    assert torch.equal(torch.cat(found).cpu(), torch.cat([x.cpu().bfloat16() for own in parts.values() for x in own]))


def test_each_stream_has_its_own_scratch_memory():
    memory = Scratch()
    like = torch.empty(0, device="cuda")
    first = memory.take(like, 64)
    with torch.cuda.stream(torch.cuda.Stream()):
        assert memory.take(like, 64).data_ptr() != first.data_ptr()
    assert memory.take(like, 32).data_ptr() == first.data_ptr()


def most_queued_reductions():
    reduce = FSDP1Adapter.reduce
    events = []
    queued = []

    def record(*args):
        reduce(*args)
        events.append(torch.cuda.current_stream().record_event())
        queued.append(sum(not event.query() for event in events))

    with mock.patch.object(FSDP1Adapter, "reduce", record):
        launched(partial(fsdp1, layers=10), lossless=True)
    return max(queued)


@pytest.mark.emulated
@pytest.mark.long
def test_fsdp1s_unsharded_gradients_do_not_pile_up_behind_a_slow_network(ranks):
    # Prefetching and FSDP1's rate limiter let the host run a few units ahead.
    assert max(on_hosts(ranks, most_queued_reductions)) <= 6


def fsdp1_with_held_gradients():
    matches_plain(dist.get_rank(), CountingFsdp1(device="cuda"), WINDOWS)


def test_fsdp1_completes_held_gradients_without_a_race(ranks):
    on_hosts(ranks, fsdp1_with_held_gradients, TWO_BY_TWO)
