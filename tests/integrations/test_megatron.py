"""What programs do to Megatron-Core's DDP beyond the engine contract, on two hosts of one rank."""

import gc
import weakref
from contextlib import nullcontext

import torch

from decent_opt.integrations._internal.attachment import attachment_of
from decent_opt.testing import RankPool
from tests.integrations.engines import LR, Megatron, launcher, own_part


def reallocate(model):
    """Give the buckets new tensors, as an offload with `.to()` does, and return references to the old ones."""
    (buffer,) = model.buffers
    (bucket,) = buffer.buckets
    (group,) = model.bucket_groups
    old = [weakref.ref(bucket.param_data), weakref.ref(bucket.grad_data)]
    buffer.param_data = buffer.param_data.clone()
    buffer.grad_data = buffer.grad_data.clone()
    bucket.param_data = buffer.param_data[:]
    bucket.grad_data = buffer.grad_data[:]
    for parameter, (start, stop, _) in buffer.param_index_map.items():
        parameter.data = buffer.param_data[start:stop].view_as(parameter)
        parameter.main_grad = buffer.grad_data[start:stop].view_as(parameter)
    group.cached_param_buffer_shard_list = [None]
    group.cached_grad_buffer_shard_list = [None]
    return old


def train_with_offloading(rank, is_launched):
    with launcher(host_size=1, lossless=True) if is_launched else nullcontext():
        run = Megatron().start()
        (bucket,) = run.model.buffers[0].buckets
        for batch in range(3):
            old = reallocate(run.model)
            run.backward(batch, is_last=True)
            own_part(bucket.param_data, rank, 2).sub_(own_part(bucket.grad_data, rank, 2), alpha=LR)
            run.model.start_param_sync()
            run.discard()
            gc.collect()
            assert [reference() for reference in old] == [None, None]
        assert not is_launched or attachment_of(run.model).monitor.bytes_sent > 0
        return run.weights()


def with_and_without(rank):
    torch.testing.assert_close(train_with_offloading(rank, True), train_with_offloading(rank, False))


def test_buckets_may_get_new_tensors_between_steps():
    with RankPool(timeout=200, patience=5) as pool:  # Reverting the launcher's patches would affect other tests.
        pool.run(with_and_without, 2)
