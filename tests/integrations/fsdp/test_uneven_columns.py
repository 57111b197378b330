"""FSDP2 models whose last dimension is sharded unevenly, so that the padding lies between a shard's values."""

from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import Shard

from decent_opt.allreduce.sharded import fast_path
from decent_opt.allreduce.sharded.group import ShardGroup
from decent_opt.config import DecentConfig
from decent_opt.integrations._internal.fsdp.allreduce import compress_as_sharded
from decent_opt.integrations.fsdp import decentralize, export_weights
from tests.helpers.torch_features import needs_uneven_columns
from tests.integrations.engines import flat, mesh_of

pytestmark = needs_uneven_columns


class Model(nn.Module):
    """The last rank has shorter rows of two matrices, none of `gate`, and a shorter third dimension of `experts`."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.up = nn.Linear(67, 129)
        self.down = nn.Linear(129, 64)
        self.gate = nn.Linear(1, 64)
        self.experts = nn.Parameter(torch.randn(2, 64, 67) / 8)

    def forward(self, x):
        hidden = self.down(self.up(x).tanh()) + self.gate(x[:, :1])
        return ((hidden @ self.experts).sum(0) - x).float().square().mean()


def build(shape, **options):
    mesh = mesh_of(dist.group.WORLD, shape)
    return fully_shard(Model(), mesh=mesh, shard_placement_fn=lambda parameter: Shard(parameter.ndim - 1), **options)


def compress(model, **options):
    return compress_as_sharded(model, DecentConfig(**{"host_size": 2, **options}))


def train(model, steps, optimizer=None):
    """Return how far this rank's shards have moved."""
    optimizer = optimizer or torch.optim.SGD(model.parameters(), 0.01)
    start = flat(model.parameters())
    for _ in range(steps):
        model(torch.randn(16, 67, generator=torch.Generator().manual_seed(dist.get_rank()))).backward()
        optimizer.step()
        optimizer.zero_grad()
    return flat(model.parameters()) - start


def error_and_move(rank, shape, steps, options):
    expected = train(build(shape), steps)
    model = build(shape)
    attachment = compress(model, **options)
    found = train(model, steps)
    attachment.close()
    return (found - expected).norm() / expected.norm(), found


# The quantizer's relative error is 0.1, and sparse still holds about one step. Misplaced gradients are off by over 0.5.
@pytest.mark.parametrize("shape", [(2, 2), (4,)], ids=["HSDP", "FSDP2"])
@pytest.mark.parametrize(
    ("steps", "options"),
    [(1, {}), (8, {"algorithm": "sparse", "tau": 0.5, "bits": 4, "weight_share": 1})],
    ids=["4 bits", "sparse"],
)
def test_training_follows_plain_fsdp2_and_replicas_stay_identical(ranks, shape, steps, options):
    errors, moves = zip(*ranks.run(error_and_move, 4, (shape, steps, options)), strict=True)
    assert all(0 < error < 0.25 for error in errors), errors
    assert len(shape) == 1 or all(map(torch.equal, moves[:2], moves[2:]))


def on_the_fast_path_and_exported(rank, dtype):
    strict, fast = (build((4,), mp_policy=MixedPrecisionPolicy(dtype)) for _ in range(2))
    attachments = compress(strict, strict_cache=True), compress(fast)
    with mock.patch.object(fast_path, "STRICT_STEPS", 1):
        train(strict, 3)
        train(fast, 3)
        expected = train(strict, 1)
        with mock.patch.object(ShardGroup, "exchange_checksums", side_effect=AssertionError):
            assert torch.equal(train(fast, 1), expected)
    weights = {name: parameter.full_tensor().to(dtype) for name, parameter in fast.named_parameters()}
    torch.testing.assert_close(dict(export_weights(fast)), weights, rtol=0, atol=0)
    for attachment in attachments:
        attachment.close()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_the_fast_path_and_the_export_are_exact(ranks, dtype):
    ranks.run(on_the_fast_path_and_exported, 4, (dtype,))


def with_local_steps(rank):
    expected = train(build((2, 2)), 8)
    model = build((2, 2))
    optimizer = decentralize(model, torch.optim.SGD(model.parameters(), 0.01), algorithm="cpd", period=2)
    start = flat(model.parameters())
    train(model, 8, optimizer)
    optimizer.consensus_()
    optimizer.close()
    found = flat(model.parameters()) - start
    return (found - expected).norm() / expected.norm(), found


def test_local_steps_follow_hsdp_and_end_with_identical_replicas(ranks):
    errors, moves = zip(*ranks.run(with_local_steps, 4), strict=True)
    assert max(errors) < 0.25, errors
    assert all(map(torch.equal, moves[:2], moves[2:]))
