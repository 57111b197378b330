"""`quantized_hook` on real DDP models over gloo."""

from __future__ import annotations

import copy
import os
import pickle
from contextlib import nullcontext
from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from decent_opt import ConfigError, Disagreement, PeerLost, QuantizedState, quantized_hook
from tests.helpers.combinations import quick

# The squared error of one 4-bit quantization is 0.0095 of the squared gradient, and a mean passes through two.
TOLERANCE = 0.2


class Net(nn.Module):
    def __init__(self, sparse=False):
        super().__init__()
        torch.manual_seed(0)
        self.table = nn.Embedding(600, 48, sparse=sparse)
        self.conv = nn.Conv2d(3, 16, 3, padding=1)
        self.hidden = nn.Linear(256, 300)
        self.transposed = nn.Parameter(torch.randn(20, 300).t() / 16)
        self.scalar = nn.Parameter(torch.tensor(1.0))
        self.empty = nn.Parameter(torch.zeros(0, 4))

    def forward(self, tokens):
        x = self.conv(self.table(tokens).view(-1, 3, 4, 4)).flatten(1)
        return (self.hidden(x).tanh() @ self.transposed * self.scalar - 1).square().mean() + self.empty.sum()


def tokens(step):
    """Only the first 100 rows of the table are ever used."""
    return torch.randint(100, (8,), generator=torch.Generator().manual_seed(100 * step + dist.get_rank()))


def hooked(net, state=None, **options):
    model = DistributedDataParallel(net, **{"bucket_cap_mb": 0.1, **options})
    state = QuantizedState() if state is None else state
    model.register_comm_hook(state, quantized_hook)
    return model, state


def flat(tensors):
    dense = [t.detach().to_dense() for t in tensors]
    return torch.cat([(torch.view_as_real(t) if t.is_complex() else t).double().flatten() for t in dense])


def gradients(model):
    return flat(p.grad for p in model.parameters() if p.grad is not None)


def relative_error(found, expected):
    return float((found - expected).norm() / expected.norm())


def assert_identical(values):
    assert all(torch.equal(value, values[0]) for value in values)


def beside_plain_ddp(rank, dtype=torch.float32, channels_last=False, sparse=False, host_size="auto", **options):
    net = Net(sparse).to(dtype)
    if channels_last:
        net.conv.to(memory_format=torch.channels_last)
    if options.get("find_unused_parameters"):
        net.unused = nn.Linear(20, 20)
    plain = DistributedDataParallel(copy.deepcopy(net), **options)
    model, state = hooked(net, QuantizedState(host_size=host_size), **options)
    found = []
    errors = []
    for step in range(3):
        for one in (plain, model):
            one.zero_grad()
            one(tokens(step)).backward()
        found.append(gradients(model))
        errors.append(relative_error(found[-1], gradients(plain)))
        assert not net.table.weight.grad.to_dense()[100:].any()
        torch.testing.assert_close(net.hidden.bias.grad, plain.module.hidden.bias.grad, rtol=0.02, atol=1e-3)
    state.close()
    return torch.stack(found), errors, len(state.monitor.records)


@pytest.mark.parametrize(
    ("workers", "options"),
    [
        (2, {}),
        (3, {}),
        pytest.param(4, {"host_size": 2}, marks=pytest.mark.long),
        (3, {"dtype": torch.bfloat16}),
        pytest.param(4, {"dtype": torch.float16, "host_size": 2}, marks=pytest.mark.long),
        pytest.param(3, {"dtype": torch.float64}, marks=pytest.mark.long),
        (3, {"channels_last": True}),
        (3, {"sparse": True}),
        pytest.param(4, {"sparse": True, "host_size": 2}, marks=pytest.mark.long),
        (3, {"find_unused_parameters": True}),
        (3, {"static_graph": True}),
        (3, {"gradient_as_bucket_view": True}),
    ],
    ids=str,
)
def test_all_ranks_get_the_same_gradient_close_to_ddps(ranks, workers, options):
    results = ranks.run(partial(beside_plain_ddp, **options), workers)
    assert_identical([found for found, _, _ in results])
    _, errors, records = results[0]
    assert all(0 < error < TOLERANCE for error in errors)
    assert records == 3


def complex_gradient(rank):
    torch.manual_seed(0)
    net = nn.Linear(32, 32, dtype=torch.complex64)
    plain = DistributedDataParallel(copy.deepcopy(net))
    model, _ = hooked(net)
    x = torch.randn(8, 32, dtype=torch.complex64) * (1 + rank)
    for one in (plain, model):
        one(x).abs().sum().backward()
    return relative_error(gradients(model), gradients(plain))


@pytest.mark.skipif(torch.__version__ < "2.11", reason="the quantized hook does not support complex ones on torch 2.9")
def test_complex_parameters(ranks):
    assert all(0 < error < TOLERANCE for error in ranks.run(complex_gradient, 2))


def train(start, stop, saved=None, host_size="auto", bucket_cap_mb=0.1):
    model, state = hooked(Net(), QuantizedState(host_size=host_size), bucket_cap_mb=bucket_cap_mb)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    if saved is not None:
        model.module.load_state_dict(saved[0])
        optimizer.load_state_dict(saved[1])
    history = []
    for step in range(start, stop):
        optimizer.zero_grad()
        model(tokens(step)).backward()
        optimizer.step()
        history.append(flat(model.parameters()))
    state.close()
    return torch.stack(history), (model.module.state_dict(), optimizer.state_dict())


def resumed_and_uninterrupted(rank, host_size):
    _, saved = train(0, 3, host_size=host_size)
    return train(3, 6, saved, host_size, bucket_cap_mb=25)[0], train(0, 6, host_size=host_size)[0]


@pytest.mark.parametrize(("workers", "host_size"), quick([(2, 1)], [(2, 1), (3, 1), (6, 3), (6, 2)]))
def test_a_plain_checkpoint_resumes_bit_exactly_with_any_buckets(ranks, workers, host_size):
    results = ranks.run(resumed_and_uninterrupted, workers, [host_size])
    assert_identical([uninterrupted for _, uninterrupted in results])
    resumed, uninterrupted = results[0]
    assert torch.equal(resumed, uninterrupted[3:])


def overflow(rank, value, host_size):
    model, _ = hooked(Net(), QuantizedState(host_size=host_size))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scaler = torch.amp.GradScaler("cpu", init_scale=1024)
    start = flat(model.parameters())
    scaler.scale(model(tokens(0))).backward()
    clean = gradients(model)

    def poison(gradient):
        gradient = gradient.clone()
        gradient[7, 7] = value
        return gradient

    optimizer.zero_grad()
    with model.module.hidden.weight.register_hook(poison) if rank == 1 else nullcontext():
        scaler.scale(model(tokens(0))).backward()
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad()
    (1024 * model(tokens(0))).backward()
    return scaler.get_scale(), torch.equal(flat(model.parameters()), start), torch.equal(gradients(model), clean)


@pytest.mark.parametrize(("value", "host_size"), [(float("inf"), 1), (float("nan"), 1), (-float("inf"), 2)])
def test_an_overflow_on_one_rank_skips_the_step_on_all_and_leaves_no_trace(ranks, value, host_size):
    assert ranks.run(overflow, 4, [value, host_size]) == [(512, True, True)] * 4


def accumulate(rank):
    plain = DistributedDataParallel(Net())
    model, state = hooked(Net())
    for one in (plain, model):
        with one.no_sync():
            one(tokens(0)).backward()
        one(tokens(1)).backward()
    return relative_error(gradients(model), gradients(plain)), len(state.monitor.records)


def test_no_sync_exchanges_the_accumulated_gradient_once(ranks):
    for error, records in ranks.run(accumulate, 3):
        assert error < TOLERANCE
        assert records == 1


def uneven_inputs(rank):
    model, state = hooked(Net())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with model.join():
        for step in range(1 + 2 * rank):
            optimizer.zero_grad()
            model(tokens(step)).backward()
            optimizer.step()
    return flat(model.parameters()), len(state.monitor.records)


def test_join(ranks):
    results = ranks.run(uneven_inputs, 3)
    assert_identical([parameters for parameters, _ in results])
    assert [records for _, records in results] == [5, 5, 5]


def compiled_and_eager(rank):
    found = []
    for wrap in (lambda model: model, lambda model: torch.compile(model, backend="eager")):
        model, _ = hooked(Net(), bucket_cap_mb=25)  # torch.compile rejects buckets below 1 MB
        wrap(model)(tokens(0)).backward()
        found.append(gradients(model))
    torch._dynamo.reset()
    return found


@pytest.mark.long
def test_torch_compile(ranks):
    assert_identical([gradient for found in ranks.run(compiled_and_eager, 2) for gradient in found])


def with_skipped_last_bucket(rank):
    net = nn.Module()
    net.unused = nn.Linear(600, 600)
    net.used = Net()
    net.forward = net.used.forward
    model, state = hooked(net, find_unused_parameters=True, skip_all_reduce_unused_params=True)
    for step in range(4):
        model(tokens(step)).backward()
    return len(state.monitor.records)


def test_steps_end_even_if_ddp_skips_the_last_bucket(ranks):
    assert ranks.run(with_skipped_last_bucket, 2) == [3, 3]  # each step is recorded when the next one begins


def backend_of_the_exchange(rank):
    dist.Backend.register_backend("second", dist.ProcessGroupGloo, devices=["cpu"])
    state = QuantizedState(process_group=dist.new_group(backend="second"))
    return dist.get_backend(state.allreduce.transport.group)


def test_the_exchange_uses_the_backend_of_the_models_group(ranks):
    assert ranks.run(backend_of_the_exchange, 2) == ["second", "second"]


def in_subgroups(rank):
    group, _ = dist.new_subgroups(2)
    model = DistributedDataParallel(Net(), process_group=group)
    plain = DistributedDataParallel(Net(), process_group=group)
    state = QuantizedState(model=model) if rank < 2 else QuantizedState(process_group=group)
    model.register_comm_hook(state, quantized_hook)
    for one in (plain, model):
        one(tokens(0)).backward()
    with pytest.raises(ConfigError, match="loses its process_group"):
        _ = copy.deepcopy(state).allreduce
    return relative_error(gradients(model), gradients(plain))


def test_subgroups_average_among_themselves(ranks):
    assert all(0 < error < TOLERANCE for error in ranks.run(in_subgroups, 4))


def on_hosts(rank, nodes):
    with mock.patch.dict(os.environ, GROUP_RANK=str(nodes[rank])):
        model, state = hooked(Net())
    model(tokens(0)).backward()
    return gradients(model), list(state.allreduce.transport.in_world), state.monitor.bytes_sent


def test_hosts_are_detected_and_each_message_crosses_once(ranks):
    two_hosts = ranks.run(on_hosts, 4, [[0, 1, 1, 0]])
    assert_identical([gradient for gradient, _, _ in two_hosts])
    assert [peers for _, peers, _ in two_hosts] == [[0, 1], [0, 1], [3, 2], [3, 2]]
    _, _, two_ranks_bytes = ranks.run(on_hosts, 2, [[0, 1]])[0]
    assert two_hosts[0][2] + two_hosts[3][2] == two_ranks_bytes


@pytest.mark.parametrize("nodes", [[0, 0, 0], [0, 0, 1]])
def test_every_rank_is_a_worker_on_one_host_and_on_uneven_hosts(ranks, nodes):
    assert [peers for _, peers, _ in ranks.run(on_hosts, 3, [nodes])] == [[0, 1, 2]] * 3


def construct(rank, options):
    with pytest.raises((ConfigError, Disagreement)) as raised:
        QuantizedState(**options[rank])
    return str(raised.value)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"bits": 2}, "bits must be the same on all ranks"),
        ({"bits": 8}, "bits must be 2, 3 or 4, got 8"),
        ({"bits": "four"}, "bits must be 2, 3 or 4, got 'four'"),
        ({"host_size": 2}, "host_size must be the same on all ranks"),
        ({"host_size": 3}, "divisor of the 4 ranks, got 3"),
        ({"timeout": -1}, "timeout must be"),
    ],
)
def test_one_ranks_bad_option_is_an_error_on_all(ranks, options, message):
    assert all(message in error for error in ranks.run(construct, 4, [[{}, {}, options, {}]]))


def alone(rank):
    net = Net()
    net(tokens(0)).backward()
    model, state = hooked(Net())
    model(tokens(0)).backward()
    return torch.equal(gradients(model), gradients(net)), state.monitor.bytes_sent


def test_one_worker_is_plain_training(ranks):
    assert ranks.run(alone, 1) == [(True, 0)]


def copies(rank):
    model, state = hooked(Net(), QuantizedState(bits=3))
    model(tokens(0)).backward()
    copy.deepcopy(model)
    again, _ = hooked(Net(), pickle.loads(pickle.dumps(state)))
    again(tokens(0)).backward()
    return torch.equal(gradients(again), gradients(model))


def test_the_model_can_be_copied_and_the_state_pickled(ranks):
    assert all(ranks.run(copies, 2))


def stall(rank):
    model, _ = hooked(Net(), QuantizedState(timeout=1))
    for step in range(2):
        model(tokens(step)).backward()
        model.zero_grad()
    if rank == 0:
        with pytest.raises(PeerLost, match="rank 1 did not answer"):
            model(tokens(2)).backward()
    dist.barrier()


def test_a_stalled_peer_raises_peer_lost(ranks):
    ranks.run(stall, 2)
