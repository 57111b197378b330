"""The sharded collectives under the race checker, on streams that are ordered like FSDP2's."""

from collections import Counter
from unittest import mock

import torch

from decent_opt.algorithms.sharded import fast_path
from decent_opt.algorithms.sharded.reduce_scatter import Gradient
from tests.algorithms.sharded.connected import collectives_on
from tests.gpu.checking import run_checked
from tests.gpu.fake import DEVICE, inner, to_cuda
from tests.gpu.streams import Log

NUMEL = 256


class Rank:
    """Layers of ones, whose first element counts the steps and differs by rank. All gradients are ones."""

    def __init__(self, hosts, layers, options):
        self.group, self.weights, self.gradients = collectives_on(hosts, **options)
        self.expected = torch.ones(self.group.size, NUMEL, dtype=torch.bfloat16)
        self.expected[:, 0] = torch.arange(self.group.size)
        self.shards = [to_cuda(self.expected[self.group.rank].float()) for _ in range(layers)]
        self.compute = torch.cuda.current_stream()
        self.gather_stream = torch.cuda.Stream()
        self.reduce_stream = torch.cuda.Stream()

    def gather(self, layer, stream):
        """Like ZeRO-3, do not wait for the compute stream."""
        with torch.cuda.stream(stream):
            output = torch.zeros(self.expected.shape, dtype=torch.bfloat16, device=DEVICE)
            output[self.group.rank].copy_(self.shards[layer])
            self.weights.gather_(output.view(-1), [(layer, NUMEL)], {layer: lambda: [self.shards[layer]]})
        self.compute.wait_stream(stream)
        assert torch.equal(inner(output), self.expected)

    def reduce(self, layer, hold, posts):
        with torch.cuda.stream(self.reduce_stream):
            shards = torch.ones(self.group.size, NUMEL, device=DEVICE).unbind()
            gradient = Gradient(layer, (16 * self.group.size, 16), shards, torch.float32)
            self.gradients.reduce_([gradient], 1.0, hold or posts)
            if posts and not hold:
                self.gradients.post_held([layer])
        return float(inner(shards[self.group.rank]).mean())

    def step(self, posts):
        """Return the host synchronizations of each of two micro-batches."""
        passes = self.weights.fast_path
        layers = range(len(self.shards))
        totals = Counter()
        stops = []
        for hold in (True, False):
            log = Log.begin()
            passes.begin_forward(is_training=True)
            for layer in layers:
                self.gather(layer, self.gather_stream)
            passes.end_pass(is_backward=False)
            passes.begin_backward()
            for layer in reversed(layers):
                self.gather(layer, self.gather_stream)
                totals[layer] += self.reduce(layer, hold, posts)
            passes.end_pass(is_backward=True)
            stops.append(log.stops.total())
        self.compute.wait_stream(self.reduce_stream)
        totals.update({layer: float(inner(values).mean()) for layer, values in self.gradients.send_held()})
        assert all(abs(total / (2 * self.group.size) - 1) < 0.05 for total in totals.values())

        # The framework orders the first layer's update before its all-gather, but the check reads all layers.
        self.shards[0][:1].add_(1)
        self.gather_stream.wait_stream(self.compute)
        for shard in self.shards[1:]:
            shard[:1].add_(1)
        self.expected[:, 0] += 1
        return stops


def train(hosts, layers=2, posts=False, **options):
    """Take a strict step and a fast one, and return the latter's host synchronizations on each rank."""

    def work(_):
        rank = Rank(hosts, layers, options)
        rank.gather_stream.wait_stream(rank.compute)
        rank.step(posts)
        stops = rank.step(posts)
        rank.gather(0, rank.compute)  # as in `unshard()`
        rank.weights.clear()
        torch.cuda.synchronize()
        return stops

    with mock.patch.object(fast_path, "STRICT_STEPS", 1):
        return run_checked(work, sum(map(len, hosts)))
