"""The ranks of a host step on the mean of their gradients, whatever backward passes each of them runs."""

from contextlib import nullcontext
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

from decent_opt.communication.host_transports import GradientTransport
from decent_opt.integrations.ddp import decentralize
from decent_opt.worker import host_gradients

pytestmark = pytest.mark.timeout(120)
STEPS = 3


class Net(nn.Module):
    def __init__(self, kind):
        super().__init__()
        torch.manual_seed(0)
        self.kind = kind
        self.embedding = nn.Embedding(9, 4, sparse=kind == "sparse")
        self.layers = nn.ModuleList(nn.Linear(4, 4, bias=False) for _ in range(5))
        self.never_used = nn.Linear(4, 4, bias=False)
        self.layers[0].requires_grad_(kind != "unfreezes")

    def forward(self, rank, step, micro):
        x = self.embedding(torch.tensor([rank, step + micro]))
        layers = [*self.layers, *self.layers] if self.kind == "shares" else self.layers
        for index, layer in enumerate(layers):
            if (self.kind, rank, index) != ("unused", 1, 3):
                x = x + (checkpoint(layer, x, use_reentrant=True) if self.kind == "shares" else layer(x)).tanh()
        return x.square().mean()


def passes_of(kind, rank, step):
    if kind in ("uneven", "waits elsewhere"):
        return (rank + step) % 3
    return 2 if kind in ("accumulates", "no_sync") else 1


def start(network):
    """The weights never move, so a plain copy gives the gradients of all ranks."""
    model = DistributedDataParallel(network)
    return model, decentralize(model, torch.optim.SGD(model.parameters(), 0.0), algorithm="pd", host_size=2, timeout=60)


def gradients_of(network):
    return [None if p.grad is None else p.grad.to_dense().clone() for p in network.parameters()]


def mean_of_host(kind, rank, step):
    network = Net(kind).requires_grad_(True) if step else Net(kind)
    for other in (rank // 2 * 2, rank // 2 * 2 + 1):
        for micro in range(passes_of(kind, other, step) if (kind, other) != ("zeroes", 1) else 0):
            (network(other, step, micro) / 2).backward()
    return gradients_of(network)


def train(rank, kind):
    model, optimizer = start(Net(kind))
    with (
        mock.patch.multiple(host_gradients, BUCKET_BYTES=1, PATIENCE=0.2 if kind == "waits elsewhere" else 20),
        mock.patch.object(
            GradientTransport, "start_sum_", autospec=True, side_effect=GradientTransport.start_sum_
        ) as sums,
    ):
        for step in range(STEPS):
            for micro in range(passes_of(kind, rank, step)):
                with model.no_sync() if (kind, micro) == ("no_sync", 0) else nullcontext():
                    model(rank, step, micro).backward()
            expected = mean_of_host(kind, rank, step)
            if kind == "waits elsewhere":
                dist.barrier()
            elif kind == "zeroes" and rank == 1:
                model.zero_grad(set_to_none=False)
            elif kind not in ("uneven", "zeroes"):  # Clipping sees the mean.
                assert_close(gradients_of(model), expected)
            before = gradients_of(model)
            optimizer.step()
            if kind == "zeroes":
                expected = [None if one is None else one / 2 if rank == 0 else one for one in before]
                expected = gather_of_rank(expected, rank if rank > 1 else 0)
            assert_close(gradients_of(model), expected)
            assert model.module.embedding.weight.grad.is_sparse == (kind == "sparse")
            optimizer.zero_grad()
            model.requires_grad_(True)
    optimizer.close()
    return sums.call_count / STEPS / len(list(model.parameters()))


def gather_of_rank(item, source):
    items = [None] * dist.get_world_size()
    dist.all_gather_object(items, item)
    return items[source]


@pytest.mark.parametrize("kind", ["unused", "unfreezes", "shares", "sparse", "uneven", "waits elsewhere", "zeroes"])
def test_step_uses_the_mean_gradient_of_the_host(ranks, kind):
    ranks.run(train, 4, (kind,))


@pytest.mark.parametrize(("kind", "sums"), [("plain", 1), ("no_sync", 1), ("accumulates", 2)])
def test_gradients_are_sent_once_per_pass_outside_no_sync(ranks, kind, sums):
    assert ranks.run(train, 4, (kind,)) == [sums] * 4


def sent_before_last_gradient(rank):
    model, optimizer = start(Net("plain").bfloat16())
    with (
        mock.patch.object(host_gradients, "BUCKET_BYTES", 1),
        mock.patch.object(
            GradientTransport, "start_sum_", autospec=True, side_effect=GradientTransport.start_sum_
        ) as sums,
    ):
        sent = []
        model.module.embedding.weight.register_hook(
            lambda _: sent.append([c.args[1][0].dtype for c in sums.mock_calls])
        )
        for step in range(2):
            sums.reset_mock()
            model(rank, step, 0).backward()
            optimizer.step()
            optimizer.zero_grad()
    optimizer.close()
    return sent[-1]


def test_sum_overlaps_with_the_backward_pass_in_the_dtype_of_the_gradients(ranks):
    """The unused layer is first in line until one pass has shown that. Each bucket waits for the next gradient."""
    assert ranks.run(sent_before_last_gradient, 4) == [[torch.bfloat16] * 4] * 4


def scale_after_late_overflow(rank):
    model, optimizer = start(Net("plain"))
    scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
    with model.no_sync():
        scaler.scale(model(rank, 0, 0) * (torch.inf if rank == 1 else 1)).backward()
    scaler.step(optimizer)
    scaler.update()
    optimizer.close()
    return scaler.get_scale()


def test_loss_scales_of_a_host_stay_equal_if_the_step_averages(ranks):
    assert ranks.run(scale_after_late_overflow, 4) == [4, 4, 8, 8]
