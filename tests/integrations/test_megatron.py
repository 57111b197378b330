"""What programs do to Megatron-Core's DDP beyond the engine contract, on two hosts of one rank."""

import gc
import weakref
from contextlib import nullcontext
from unittest import mock

import pytest
import torch

from decent_opt.errors import Disagreement
from decent_opt.exchange.attachment import attachment_of
from tests.helpers.long_link import link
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


def test_buckets_may_get_new_tensors_between_steps(own_ranks):
    own_ranks.run(with_and_without, 2)


class Layers:
    """A model with a bucket per layer, whose weights are all equal."""

    def __init__(self, rank, layers, overlaps):
        module = torch.nn.Sequential(*(torch.nn.Linear(16, 16, bias=False) for _ in range(layers)))
        for parameter in module.parameters():
            parameter.data.zero_()
        settings = {"overlap_grad_reduce": True, "overlap_param_gather": overlaps, "bucket_size": 1}
        with mock.patch.dict(Megatron.settings, settings):
            self.model = Megatron().wrap(module)
        self.shards = [own_part(bucket.param_data, rank, 2) for bucket in self.model.buffers[0].buckets]
        assert len(self.shards) == layers
        self.model(torch.ones(16)).sum().backward()
        self.model.finish_grad_sync()
        self.model.zero_grad_buffer()

    def assert_weights(self, value):
        assert all((parameter == value).all() for parameter in self.model.parameters())


def count_waits(rank, layers, overlaps):
    with launcher(host_size=1):
        run = Layers(rank, layers, overlaps)
        (collectives,) = attachment_of(run.model).sharded.active
        transport = type(collectives.group.control)
        torch._foreach_add_(run.shards, 1)
        with (
            mock.patch.object(transport, "post", autospec=True, side_effect=transport.post) as exchanges,
            mock.patch.object(torch, "hstack", wraps=torch.hstack) as reads_from_the_device,
        ):
            if not overlaps:
                run.model.start_param_sync()
            assert run.model(torch.ones(16))[0] == 16**layers
        run.assert_weights(1)
        return sum(bool(call.args[1]) for call in exchanges.call_args_list), reads_from_the_device.call_count


@pytest.mark.parametrize("overlaps", [False, True])
def test_the_waits_for_weights_do_not_grow_with_the_buckets(own_ranks, overlaps):
    for layers in (1, 9):
        assert own_ranks.run(count_waits, 2, (layers, overlaps)) == [(4, 2)] * 2


def step_between_buckets(rank, overlaps, is_strict):
    with launcher(host_size=1, strict_cache=is_strict):
        run = Layers(rank, 3, overlaps)
        with pytest.raises(Disagreement, match="strict_cache") if overlaps and not is_strict else nullcontext():
            for shard, bucket_group in zip(run.shards, run.model.bucket_groups, strict=True):
                shard.add_(1)
                bucket_group.start_param_sync()
            run.assert_weights(1)


@pytest.mark.parametrize(("overlaps", "is_strict"), [(False, False), (True, False), (True, True)])
def test_an_edit_between_two_buckets_arrives_or_raises(own_ranks, overlaps, is_strict):
    own_ranks.run(step_between_buckets, 2, (overlaps, is_strict))


def load_weights_in_mid_pass(rank):
    with launcher(host_size=1):
        run = Layers(rank, 5, overlaps=True)
        torch._foreach_add_(run.shards, 1)
        with torch.no_grad():
            run.model.module[0](torch.ones(16))
        for bucket_group in run.model.bucket_groups:
            if bucket_group.param_gather_handle:
                bucket_group.finish_param_sync(skip_next_bucket_dispatch=True)
        for parameter in run.model.parameters():
            parameter.data.fill_(7)
        run.model.start_param_sync(force_sync=True)
        run.assert_weights(7)


def test_a_forced_synchronization_after_a_partial_pass_gathers_the_new_weights(own_ranks):
    own_ranks.run(load_weights_in_mid_pass, 2)


def discard_queued_gradients(rank):
    settings = {"use_distributed_optimizer": False, "overlap_grad_reduce": True, "bucket_size": 1}
    with link(0.04), launcher(host_size=1):
        run = Megatron(settings=settings).start()
        for batch in range(2):
            run.backward(batch, is_last=True)
            run.step()
        run.loss(3).backward()
        run.discard()
        run.model.finish_grad_sync()
        assert not run.gradients().any()


def test_discarded_gradients_do_not_arrive_later_on_a_long_link(own_ranks):
    own_ranks.run(discard_queued_gradients, 2)
