"""A model whose gradients the test prescribes, under FSDP or DDP with one rank per host."""

from contextlib import contextmanager
from functools import partial
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import fsdp

from decent_opt.exchange.attachment import attachment_of
from decent_opt.exchange.state import ExchangeState
from tests.integrations.engines import launcher, mesh_of

SIDE = 32  # of a shard, which is then sampled whole
SGD = partial(torch.optim.SGD, lr=0.01, momentum=0.9)
ADAMW = partial(torch.optim.AdamW, lr=0.01)


class Prescribed(nn.Module):
    def __init__(self, dtype):
        super().__init__()
        torch.manual_seed(0)
        self.weight = nn.Parameter(torch.randn(SIDE * dist.get_world_size(), SIDE, dtype=dtype))

    def forward(self, gradient):
        return (self.weight * gradient).sum()


def gradient_of(step, rank):
    """Return small multiples of 6. Their sums and means are exact, so a reference derives the same random signs."""
    generator = torch.Generator().manual_seed(100 * step + rank)
    return 6 * torch.randint(1, 16, (SIDE * dist.get_world_size(), SIDE), generator=generator).double()


def local(tensor):
    return getattr(tensor, "_local_tensor", tensor).detach()


class Run:
    def __init__(self, engine, make_optimizer=SGD, dtype=torch.float32):
        self.module = Prescribed(dtype)
        if engine == "ddp":
            self.model = nn.parallel.DistributedDataParallel(self.module)
        elif engine == "fsdp1":
            self.model = fsdp.FullyShardedDataParallel(self.module, device_id=torch.device("cpu"), use_orig_params=True)
        else:
            mesh = mesh_of(dist.group.WORLD, (dist.get_world_size(), 1)[: 1 + (engine == "hsdp")])
            policy = fsdp.MixedPrecisionPolicy(reduce_dtype=torch.float32)  # which it divides before the sum
            self.model = fsdp.fully_shard(self.module, mesh=mesh, mp_policy=policy)
        self.parameter = self.module.weight
        self.optimizer = make_optimizer([self.parameter])

    @property
    def weights(self):
        return local(self.parameter).clone()

    @property
    def attachment(self):
        return attachment_of(self.model)

    def backward(self, step, factor=1):
        """Return the gradient as the script sees it."""
        self.model(factor * gradient_of(step, dist.get_rank())).backward()
        return local(self.parameter.grad).clone()

    def train(self, steps, factor=1):
        seen = []
        for step in steps:
            seen.append(self.backward(step, factor))
            self.optimizer.step()
            self.optimizer.zero_grad()
        return torch.stack(seen)


@contextmanager
def sparse(**options):
    """Run under the launcher, by default with a fixed half of each gradient."""
    method = {} if "algorithm" in options else {"algorithm": "sparse", "tau": 0.5}
    with launcher(**{"host_size": 1, **method, **options}) as output:
        yield output


@contextmanager
def unquantized(**options):
    """Slice gradients, but send the slices exactly, so that a test can account for each element."""
    with mock.patch.object(ExchangeState, "is_exact", True), sparse(**options) as output:
        yield output
