"""A minimal sharded engine that knows nothing of decent-opt. `toy_adapter.py` connects it."""

import torch
import torch.distributed as dist
from torch import nn


class Bucket:
    """Some parameters as views of one padded vector, of which each rank owns an equal shard."""

    def __init__(self, parameters):
        self.parameters = parameters
        self.whole = self.flatten([parameter.detach() for parameter in parameters])
        self.shard = nn.Parameter(self.whole.chunk(dist.get_world_size())[dist.get_rank()].clone())
        self.shard.grad = torch.zeros_like(self.shard)
        sizes = [parameter.numel() for parameter in parameters]
        for parameter, view in zip(parameters, self.whole[: sum(sizes)].split(sizes), strict=True):
            parameter.data = view.view_as(parameter)

    @staticmethod
    def flatten(tensors):
        vector = torch.cat([tensor.flatten() for tensor in tensors])
        return nn.functional.pad(vector, (0, -len(vector) % dist.get_world_size()))


class ToyEngine(nn.Module):
    """Gathers all buckets before each forward pass, and reduces the used ones after each backward pass."""

    def __init__(self, module, lr):
        super().__init__()
        self.module = module
        parts = [module.parameters(recurse=False), *(child.parameters() for child in module.children())]
        trained = ([parameter for parameter in part if parameter.requires_grad] for part in parts)
        self.buckets = [Bucket(parameters) for parameters in trained if parameters]
        self.optimizer = torch.optim.SGD([bucket.shard for bucket in self.buckets], lr)
        self.is_last_micro_batch = True

    def forward(self, *args):
        for bucket in self.buckets:
            self.all_gather(bucket)
        return self.module(*args)

    def backward(self, loss):
        loss.backward()
        for bucket in self.buckets:
            if bucket.parameters[0].grad is not None:
                gradients = bucket.flatten([parameter.grad for parameter in bucket.parameters])
                bucket.shard.grad += self.reduce_scatter(bucket, gradients)
        self.module.zero_grad()

    def gradients(self):
        return [bucket.shard.grad for bucket in self.buckets]

    def clear_gradients(self):
        self.optimizer.zero_grad(set_to_none=False)

    def step(self):
        self.optimizer.step()
        self.clear_gradients()

    def all_gather(self, bucket):
        dist.all_gather_into_tensor(bucket.whole, bucket.shard.detach())

    def reduce_scatter(self, bucket, gradients):
        """Return this rank's shard of the mean gradients."""
        shard = torch.empty_like(bucket.shard)
        dist.reduce_scatter_tensor(shard, gradients)
        return shard / dist.get_world_size()
