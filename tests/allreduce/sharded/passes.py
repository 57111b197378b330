"""A stand-in for a sharded model. Every rank knows all shards, so it knows what each all-gather must return."""

import torch

NUMEL = 9001


class Layers:
    """Float32 weights that are gathered in bfloat16. Each layer's shard consists of two tensors."""

    def __init__(self, collectives, layers=3):
        self.weights = collectives.weights
        self.fast_path = self.weights.fast_path
        self.rank = collectives.group.rank
        self.generator = torch.Generator().manual_seed(0)
        self.values = torch.randn(layers, collectives.group.size, NUMEL, generator=self.generator)
        self.wrong_gathers = 0

    def gather(self, *layers):
        expected = torch.cat([self.values[layer] for layer in layers], dim=1).bfloat16()
        output = torch.ones_like(expected)
        output[self.rank] = expected[self.rank]
        sources = {layer: lambda layer=layer: self.values[layer, self.rank].tensor_split([100]) for layer in layers}
        self.weights.gather_(output.view(-1), [(layer, NUMEL) for layer in layers], sources)
        self.wrong_gathers += not torch.equal(output, expected)

    def forward(self, edit=lambda: None, is_training=True, layers=None):
        self.fast_path.begin_forward(is_training)
        self.gather(0)
        edit()
        for layer in range(1, layers or len(self.values)):
            self.gather(layer)
        self.fast_path.end_pass(is_backward=False)

    def backward(self):
        self.fast_path.begin_backward()
        self.gather(*reversed(range(len(self.values))))
        self.fast_path.end_pass(is_backward=True)

    def train(self, steps):
        for _ in range(steps):
            self.forward()
            self.backward()
            self.step()

    def step(self):
        self.values[1:] += 1e-4 * torch.randn(self.values[1:].shape, generator=self.generator)  # Layer 0 is frozen.
