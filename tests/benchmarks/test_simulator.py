"""The simulator matches the package on the same batches."""

import copy

import pytest
import torch

from benchmarks.schedule import rate
from benchmarks.simulator import task
from benchmarks.simulator.__main__ import make, train
from benchmarks.workers import Case, Model, Muon, sent_bits
from decent_opt import Decentralized
from decent_opt.config.default_exchange import SPARSE_EXCHANGE, slow_exchange
from decent_opt.testing import run_ranks, seeded


def with_the_package(rank, case, options):
    own = task.Task(case.workers, case.seed)
    parameters = [torch.nn.Parameter(piece[0].clone()) for piece in task.tensors(own.start[None])]
    kind, more = (torch.optim.SGD, {"momentum": 0.9}) if case.optimizer == "sgd" else (torch.optim.AdamW, {})
    optimizer = Decentralized(kind(parameters, fused=True, **more), **options)
    for step in range(case.steps):
        optimizer.param_groups[0]["lr"] = case.lr * rate(step, case.steps)
        task.losses(torch.nn.utils.parameters_to_vector(parameters)[None], own.batches()[None, rank]).backward()
        optimizer.clip_grad_norm_(parameters, 1.0)
        optimizer.step()
        optimizer.zero_grad()
    bits = sent_bits(optimizer) / case.steps
    optimizer.consensus_()
    return None if rank else own.loss(torch.nn.utils.parameters_to_vector(parameters).detach()), bits


@pytest.mark.long
@pytest.mark.parametrize(
    ("method", "optimizer", "lr", "options"),
    [
        ("default", "adamw", 0.003, {}),
        ("sparse", "adamw", 0.003, SPARSE_EXCHANGE),
        ("default", "sgd", 0.1, {}),
        ("slow:period=1", "adamw", 0.003, slow_exchange(4, 1)),
    ],
)
def test_simulator_matches_package(method, optimizer, lr, options):
    case = Case(method, 4, 100, 0, optimizer, lr, 1.0)
    simulated = train(case)
    losses, bits = zip(*run_ranks(with_the_package, 4, "loopback", (case, options), timeout=120), strict=True)
    assert simulated["loss"] == pytest.approx(losses[0], rel=0.003)
    assert simulated["bits"] == pytest.approx(sum(bits) / 4, abs=0.04)  # headers


def test_the_quantized_all_reduce_keeps_replicas_identical_and_close_to_the_exact_mean():
    workers = make(Case("allreduce:bits=4", 4, 1, 0, "sgd", 1.0, 1.0), torch.zeros(sum(task.SIZES)))
    G = 0.001 * torch.randn(workers.X.shape, generator=torch.Generator().manual_seed(0))
    workers.step(G.clone(), 1.0)
    assert bool((workers.X[0] == workers.X).all())
    error = (workers.X[0] + G.mean(dim=0)).norm() / G.mean(dim=0).norm()
    assert error == pytest.approx(2**0.5 * 0.098, rel=0.05)  # two quantizations
    assert workers.bits == pytest.approx(7.07, abs=0.01)  # 1.5 messages, with many scales for such narrow matrices


@pytest.mark.long
def test_the_benchmarks_muon_follows_torchs():
    with seeded(0):
        ours = Model(words=16)
    theirs = copy.deepcopy(ours)
    start = ours.blocks[0].out.weight.detach().clone()
    optimizers = [
        Muon(ours, lr=0.01),
        torch.optim.Muon([theirs.blocks[0].out.weight], lr=0.01, weight_decay=0.01, adjust_lr_fn="match_rms_adamw"),
        torch.optim.AdamW(theirs.head.parameters(), lr=0.01),
    ]
    generator = torch.Generator().manual_seed(0)
    for _ in range(3):
        for one, other in zip(ours.parameters(), theirs.parameters(), strict=True):
            one.grad = torch.randn(one.shape, generator=generator)
            other.grad = one.grad.clone()
        for optimizer in optimizers:
            optimizer.step()
    torch.testing.assert_close(ours.head.weight, theirs.head.weight)
    expected = theirs.blocks[0].out.weight
    assert (ours.blocks[0].out.weight - expected).norm() < 0.05 * (expected - start).norm()  # torch uses bfloat16
