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
from decent_opt.local_steps import host_gradients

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
        if kind == "aliases":
            self.offsets = nn.ParameterList(torch.randn(8) for _ in range(2))
        self.layers[0].requires_grad_(kind != "unfreezes")

    def forward(self, rank, step, micro):
        x = self.embedding(torch.tensor([rank, step + micro]))
        layers = [*self.layers, *self.layers] if self.kind == "shares" else self.layers
        for index, layer in enumerate(layers):
            if (self.kind, rank, index) != ("unused", 1, 3):
                x = x + (checkpoint(layer, x, use_reentrant=True) if self.kind == "shares" else layer(x)).tanh()
        if self.kind == "aliases":  # Both gradients are one tensor, which the earlier layers read too.
            x = x + self.offsets[0].view(2, 4) + self.offsets[1].view(2, 4)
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
            for p in network.parameters():  # torch would add the next pass twice to gradients that are aliases.
                p.grad = None if p.grad is None else p.grad.clone()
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


@pytest.mark.parametrize(
    "kind", ["unused", "unfreezes", "shares", "aliases", "sparse", "uneven", "waits elsewhere", "zeroes"]
)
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


def sums_are_in_place(rank):
    model, optimizer = start(Net("plain"))
    with mock.patch.object(
        GradientTransport, "start_sum_", autospec=True, side_effect=GradientTransport.start_sum_
    ) as sums:
        model(rank, 0, 0).backward()
    optimizer.close()
    summed = {tensor.data_ptr() for call in sums.mock_calls for tensor in call.args[1]}
    return all(p.grad.data_ptr() in summed for p in model.parameters() if p.grad is not None)


def test_ordinary_gradients_are_not_copied(ranks):
    assert all(ranks.run(sums_are_in_place, 4))


def weights_after_skip(rank, scales, skips):
    """Rank 1 finds that its loss is NaN only after the backward pass."""
    model = DistributedDataParallel(Net("plain"))
    optimizer = decentralize(model, torch.optim.SGD(model.parameters(), 0.1), algorithm="pd", host_size=2, timeout=60)
    scaler = torch.amp.GradScaler("cpu", init_scale=scales[rank % 2] or 1.0, growth_interval=2, enabled=all(scales))
    for step in range(6):
        loss = model(rank, step, 0) * (torch.nan if skips and (rank, step) == (1, 1) else 1)
        scaler.scale(loss).backward()
        if loss.isfinite():
            scaler.step(optimizer)
            scaler.update()
        else:
            optimizer.skip_step()
        optimizer.zero_grad()
    weights = nn.utils.parameters_to_vector(model.parameters()).detach()
    optimizer.close()
    return weights


@pytest.mark.parametrize(("scales", "skips"), [((0, 0), True), ((8.0, 8.0), True), ((8.0, 2.0), False)], ids=str)
def test_ranks_of_a_host_stay_equal_and_finite_if_one_skips_a_step_or_has_another_scale(ranks, scales, skips):
    first, second, *_ = ranks.run(weights_after_skip, 4, (scales, skips))
    assert torch.equal(first, second)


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
