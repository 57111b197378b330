"""The simulator against the package, on the same batches; and its rivals where they are an exact average."""

import pytest
import torch

from benchmarks.simulator import task
from benchmarks.simulator.__main__ import make, train
from benchmarks.workers import Case, rate, sent_bits
from decent_opt import Decentralized
from decent_opt.config.default_exchange import SPARSE_EXCHANGE, slow_exchange
from decent_opt.testing import run_ranks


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


@pytest.mark.parametrize(
    ("method", "optimizer", "lr", "options"),
    [
        ("default", "adamw", 0.003, {}),
        ("sparse", "adamw", 0.003, SPARSE_EXCHANGE),
        ("default", "sgd", 0.1, {}),
        ("slow:period=1", "adamw", 0.003, slow_exchange(4, 1)),
    ],
)
def test_it_ends_where_the_package_ends(method, optimizer, lr, options):
    case = Case(method, 4, 100, 0, optimizer, lr, 1.0)
    simulated = train(case)
    losses, bits = zip(*run_ranks(with_the_package, 4, "loopback", (case, options), timeout=120), strict=True)
    assert simulated["loss"] == pytest.approx(losses[0], rel=0.003)
    assert simulated["bits"] == pytest.approx(sum(bits) / 4, abs=0.04)  # headers


@pytest.mark.parametrize("method", ["diloco:mu=0", "muloco:mu=0", "sparseloco:k=4096", "spice:mu=0,k=4096,peers=3"])
def test_a_rival_that_can_send_all_takes_the_average(method):
    workers = make(Case(f"{method},H=1,eta=1", 4, 1, 0, "sgd", 1.0, 1.0), torch.zeros(5000))
    G = 0.01 * torch.randn(4, 5000, generator=torch.Generator().manual_seed(0)).sign()
    workers.step(G.clone(), 1.0)
    torch.testing.assert_close(workers.X, -G.mean(dim=0).expand(4, -1))
