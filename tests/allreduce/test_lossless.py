"""With `lossless`, the all-reduce of a replicated model quantizes nothing either."""

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from decent_opt import ConfigError, DecentConfig, decentralize


def gradients(rank, host_size):
    found = []
    for is_plain in (True, False):
        torch.manual_seed(0)
        model = DistributedDataParallel(nn.Linear(67, 300))
        if not is_plain:
            optimizer = decentralize(model, torch.optim.SGD(model.parameters()), config="lossless", host_size=host_size)
        model(torch.randn(8, 67) + rank).square().mean().backward()
        found.append(torch.cat([p.grad.flatten() for p in model.parameters()]))
    optimizer.step()
    torch.testing.assert_close(*found)
    total = optimizer.monitor.totals["gradient"]
    assert total.bytes_sent == pytest.approx(total.allreduce_bytes, rel=0.01)
    optimizer.close()
    return found[1]


@pytest.mark.parametrize(("world", "host_size"), [(4, 2), (3, 1)])
def test_ddp_gets_the_exact_mean(ranks, world, host_size):
    first, *others = ranks.run(gradients, world, (host_size,))
    assert all(torch.equal(other, first) for other in others)


@pytest.mark.parametrize("other", [{"bits": 2}, {"algorithm": "onebit"}, {"algorithm": "blocks", "tau": 0.5}])
def test_it_excludes_every_approximation(other):
    with pytest.raises(ConfigError, match="lossless"):
        DecentConfig(lossless=True, **other)
    assert not DecentConfig(lossless=False, **other).lossless
