"""The sharded collectives on the fake CUDA device: their memory, stream order and host synchronizations."""

import pytest
import torch

from decent_opt.algorithms.sharded.reduce_scatter import Gradient
from decent_opt.native import gpu
from tests.algorithms.sharded.connected import TWO_BY_TWO, on_hosts
from tests.gpu import fake
from tests.gpu.fake import fake_cuda, to_cuda
from tests.gpu.sharded_training import train

pytestmark = pytest.mark.skipif(torch.cuda.is_available(), reason="needs the fake device")


def two_steps(rank, collectives, sent):
    expected = torch.rand(4, 3001, generator=torch.Generator().manual_seed(0)).bfloat16()
    with fake.Mode():
        for hold in (True, False):
            expected[:, 0] += 1
            output = to_cuda(expected * (torch.arange(4) == rank)[:, None])
            collectives.weights.gather_(output.view(-1), [("a", 1), ("b", 3000)])
            assert torch.equal(output.cpu(), expected)
            shards = to_cuda(torch.ones(4, 1024)).unbind()
            collectives.gradients.reduce_([Gradient(0, (128, 32), shards, torch.bfloat16)], 1.0, hold)
        # Two ranks of this host in the last micro-batch, and two of the other in both.
        assert shards[rank].cpu().mean().item() == pytest.approx(6, rel=0.02)
        buffers = [*collectives.weights._cache._buffers.values(), *collectives.gradients._buffers.values()]
        return {buffer.device.type for buffer in buffers}


@pytest.mark.parametrize(("cache_device", "expected"), [(None, "cpu"), ("gpu", "cuda")])
def test_lasting_buffers_are_in_host_memory_by_default(monkeypatch, cache_device, expected):
    monkeypatch.setattr(gpu, "usable", lambda *_: False)  # The kernels have their own tests.
    with fake_cuda():
        assert on_hosts(TWO_BY_TWO, two_steps, lambda rank: {"cache_device": cache_device}) == [{expected}] * 4


@pytest.mark.parametrize("options", [{}, {"posts": True}, {"cache_device": "gpu"}], ids=str)
def test_there_is_no_race(monkeypatch, options):
    monkeypatch.setattr(gpu, "usable", lambda *_: False)
    with fake_cuda():
        train([[0, 1], [2]], lossless=True, **options)


@pytest.mark.parametrize("layers", [1, pytest.param(3, marks=pytest.mark.long)])
def test_host_synchronizations_do_not_grow_with_the_model(layers):
    pytest.importorskip("triton")
    with fake_cuda(), fake.fake_triton(self_test=False):
        assert train([[0], [1]], layers) == [[3, 2]] * 2
