"""Check the values and the traffic of the quantized all-reduce over Horovod."""

from __future__ import annotations

from typing import Any
from unittest import mock

import horovod.torch as hvd
import torch
from torch import Tensor, nn

from decent_opt.integrations.horovod import decentralize, quantize_gradients
from decent_opt.testing import seeded
from tests.helpers.training import flat
from tests.horovod.pool import HorovodPool
from tests.horovod.shared_checks import horovod_optimizer, train
from tests.integrations.ddp.small_ddp import batch, net, sgd

Worlds = dict[int, HorovodPool]
# Relative error of the mean. A 4-bit Lloyd-Max quantizer has 0.1, and a gradient is quantized at most twice.
TOLERANCE = 0.2


def quantized(model: nn.Module, ours: dict[str, Any] | None = None, **horovods: Any) -> tuple[Any, Any]:
    optimizer = horovod_optimizer(model, hvd.Compression.none, **horovods)
    return optimizer, quantize_gradients(optimizer, **(ours or {}))


def backward(model: nn.Module, rank: int, step: int = 0) -> None:
    model(batch(rank, step).to(next(model.parameters()).dtype)).square().mean().backward()


def gradient_of(model: nn.Module) -> Tensor:
    parts = [torch.zeros_like(p) if p.grad is None else p.grad.to_dense() for p in model.parameters()]
    return torch.cat([part.reshape(-1) for part in parts]).float()


def exact_sum(ranks: Any, steps: Any = (0,), skipping: Any = ()) -> Tensor:
    model = net()
    for rank in ranks:
        model.skip = rank in skipping
        for step in steps:
            backward(model, rank, step)
    return gradient_of(model)


def error_of(found: Tensor, expected: Tensor) -> float:
    return float((found - expected).norm() / expected.norm())


def common(results: list[Tensor]) -> Tensor:
    """Check that all ranks have the same bits, and return them."""
    assert all(torch.equal(result, results[0]) for result in results)
    return results[0]


def averaged(
    rank: int, ours: dict[str, Any], horovods: dict[str, Any], skipping: Any = (), dtype: torch.dtype = torch.float32
) -> Tensor:
    """Return the gradient after `synchronize`, which must be the same when the ranks connect and in later steps."""
    model = net(skip=rank in skipping).to(dtype)
    optimizer, compression = quantized(model, ours, **horovods)
    gradients = []
    for _ in range(3):
        optimizer.zero_grad()
        for step in range(horovods.get("backward_passes_per_step", 1)):
            backward(model, rank, step)
        optimizer.synchronize()
        gradients.append(gradient_of(model))
    assert [record.step for record in compression.monitor.records] == [1, 2, 3]
    return common(gradients)


def check_mean_estimate(worlds: Worlds, n: int) -> None:
    found = common(worlds[n].run(averaged, {}, {}))
    assert 0.01 < error_of(found, exact_sum(range(n)) / n) < TOLERANCE


def bytes_of_a_step(rank: int, host_size: int) -> tuple[int, int, int]:
    """Return the bytes in the monitor, the bytes that Horovod was given for other hosts, and the all-to-alls."""
    with seeded(0):
        model = nn.Sequential(*(nn.Linear(512, 512, bias=False) for _ in range(8)))
    optimizer, compression = quantized(model, {"host_size": host_size})
    for _ in range(2):
        with mock.patch.object(hvd, "alltoall_async", wraps=hvd.alltoall_async) as alltoall:
            model(torch.ones(2, 512)).sum().backward()
            optimizer.synchronize()
    remote = [peer for peer in range(hvd.size()) if peer // host_size != rank // host_size]
    given = sum(int(call.args[1][remote].sum()) for call in alltoall.call_args_list)
    return sum(compression.monitor.records[-1].bytes_sent.values()), given, alltoall.call_count


def check_traffic(worlds: Worlds, n: int, host_size: int) -> None:
    hosts = n // host_size
    for counted, given, calls in worlds[n].run(bytes_of_a_step, host_size):
        assert counted == given
        assert 4 <= 8 * given * host_size / (8 * 512 * 512) / (2 * (hosts - 1) / hosts) <= 4.3
        assert calls <= 4  # for one bucket of eight tensors


def trained(rank: int) -> Tensor:
    model = net()
    train(model, quantized(model)[0], rank, range(4))
    return flat(model)


def decentralized(rank: int) -> Tensor:
    model = net()
    optimizer = decentralize(model, sgd(model), algorithm="allreduce")
    train(model, optimizer, rank, range(4))
    assert optimizer.monitor.totals["gradient"].exchanges == 4
    return flat(model)


def check_decentralize(worlds: Worlds, n: int) -> None:
    assert torch.equal(common(worlds[n].run(decentralized)), common(worlds[n].run(trained)))
