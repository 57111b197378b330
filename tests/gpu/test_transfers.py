"""The transfers of real engines' gradients: how many there are, and in which order they are launched and awaited."""

from contextlib import contextmanager
from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.checkpoint import checkpoint

from benchmarks.latency import MICRO_BATCHES, WIDTH, make_model, make_step
from decent_opt.communication.distributed import DistributedPending, DistributedTransport
from tests.gpu.frameworks import launched, on_hosts
from tests.helpers.long_link import link
from tests.helpers.megatron_import import import_megatron
from tests.integrations.deepspeed import small_deepspeed
from tests.integrations.engines import flat

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(600)]
long = pytest.mark.long


@contextmanager
def recording(events):
    """Record "S" for each transfer of gradients that starts, and "W" for each wait."""
    post = DistributedTransport.post
    wait = DistributedPending.wait

    def note(event, pending):
        if pending.device is not None and pending.transport.carries == "gradients":
            events.append(event)
        return pending

    with (
        mock.patch.object(DistributedTransport, "post", lambda *args, **kwargs: note("S", post(*args, **kwargs))),
        mock.patch.object(DistributedPending, "wait", lambda pending: wait(note("W", pending))),
    ):
        yield


def trained(engine, model, steps=2, **options):
    """Return the weights, and the last step's events. "b" is the backward pass of a layer."""
    if engine.startswith("megatron"):
        import_megatron()
    elif engine.startswith("zero"):
        small_deepspeed.ready()
    events = []
    for parameter in model.cuda().parameters():
        parameter.register_hook(lambda _: events.append("b"))

    def train():
        step = make_step(engine, model)
        generator = torch.Generator().manual_seed(dist.get_rank())
        for batches in torch.randn(steps, MICRO_BATCHES, 8, WIDTH, generator=generator):
            events.clear()
            with recording(events):
                step(batches.cuda())

    launched(train, **{"algorithm": "allreduce", "micro_batches": MICRO_BATCHES} | options)
    return flat(getattr(parameter, "ds_tensor", parameter) for parameter in model.parameters()), "".join(events)


def count_transfers(engine):
    expected, separate = trained(engine, make_model(6))
    with link(0.04):
        _, few = trained(engine, make_model(2))
        weights, many = trained(engine, make_model(6))
    assert torch.equal(weights, expected)
    return [events.count("S") for events in (separate, few, many)]


@pytest.mark.parametrize(
    ("engine", "hosts", "transfers"),
    [
        ("ddp", (0, 1), [6, 1, 1]),
        pytest.param("megatron", (0, 1), [6, 1, 1], marks=long),
        pytest.param("megatron, replicated", (0, 1, 2), [8, 2, 2], marks=long),
        pytest.param("zero3", (0, 1), [6, 1, 1], marks=long),
        pytest.param("fsdp2", (0, 1, 2), [12, 1, 1], marks=long),
        pytest.param("hsdp", (0, 1), [6, 1, 1], marks=long),
        pytest.param("fsdp1", (0, 1), [6, 1, 1], marks=long),
    ],
)
def test_buckets_share_their_transfers_on_a_long_link(ranks, engine, hosts, transfers):
    assert on_hosts(ranks, partial(count_transfers, engine), hosts) == [transfers] * len(hosts)


class Repeated(nn.Sequential):
    """Each weight gets two gradients in a backward pass."""

    def forward(self, x):
        for layer in [*self, *self]:
            x = checkpoint(layer, x.requires_grad_(), use_reentrant=True)
        return x


def compare_links(engine, wrap, options):
    expected, _ = trained(engine, wrap(*make_model(4)), steps=3, **options)  # The third step is timed.
    with link(0.04, max_bytes=2048):
        weights, _ = trained(engine, wrap(*make_model(4)), steps=3, **options)
    assert torch.equal(weights, expected)


@long
@pytest.mark.parametrize(
    ("engine", "hosts", "wrap", "options"),
    [
        ("ddp", (0, 0, 1, 1), nn.Sequential, {"algorithm": "sparse", "tau": 0.5, "warmup_steps": 1}),
        ("zero3", (0, 1), nn.Sequential, {"algorithm": "sparse", "tau": 0.5, "warmup_steps": 1}),
        ("fsdp2", (0, 0, 1, 1), nn.Sequential, {}),
        ("hsdp", (0, 1, 2), nn.Sequential, {}),
        ("fsdp1", (0, 1), nn.Sequential, {}),
        ("zero3", (0, 1), Repeated, {"micro_batches": 1}),
    ],
)
def test_transfers_during_the_backward_pass_change_no_result(ranks, engine, hosts, wrap, options):
    on_hosts(ranks, partial(compare_links, engine, wrap, options), hosts)


def launch_order(engine):
    return trained(engine, make_model(4))[1]


@pytest.mark.parametrize("engine", ["megatron", pytest.param("megatron, replicated", marks=long)])
def test_megatron_launches_the_next_layer_before_anything_waits_for_a_transfer(ranks, engine):
    """With CUDA_DEVICE_MAX_CONNECTIONS=1, a wait or a second transfer would stall all later kernels."""
    for events in on_hosts(ranks, partial(launch_order, engine), (0, 1, 2)):
        assert events.lstrip("b").startswith("SbWSbWSbWSW")
