"""Compare `gather_compressed` with a single-process simulation."""

from __future__ import annotations

from typing import Any

import horovod.torch as hvd
import torch
from torch import Tensor

from decent_opt.compression import Key, Layout, make_compressor
from decent_opt.integrations.horovod import gather_compressed
from tests.helpers.training import flat
from tests.horovod.pool import HorovodPool
from tests.horovod.shared_checks import STEPS, horovod_optimizer, train
from tests.integrations.ddp.small_ddp import batch, net

Worlds = dict[int, HorovodPool]
BLOCKS = "random-blocks:share=0.25,block=64,unbiased=yes"


def gathered(model: torch.nn.Module, spec: str, error_feedback: bool, **horovods: Any) -> Any:
    """Horovod's optimizer, and the state of ours inside it."""
    optimizer = horovod_optimizer(model, hvd.Compression.none, **horovods)
    return optimizer, gather_compressed(optimizer, spec, error_feedback=error_feedback, seed=7)


def trained(rank: int, spec: str, error_feedback: bool, horovods: dict[str, Any]) -> tuple[Tensor, int]:
    model = net().double()
    optimizer, state = gathered(model, spec, error_feedback, **horovods)
    train(model, optimizer, rank, range(STEPS), horovods.get("backward_passes_per_step", 1))
    return flat(model), state.bytes_sent


def simulated(spec: str, n: int, error_feedback: bool, passes: int = 1, total: bool = False) -> Tensor:
    """The equations of the module, all workers in one process, one parameter at a time."""
    model, compressor = net().double(), make_compressor(spec)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    parameters = list(model.parameters())
    residuals = [[torch.zeros_like(p) for p in parameters] for _ in range(n)]
    for step in range(STEPS):
        sums = [torch.zeros_like(p) for p in parameters]
        for rank in range(n):
            optimizer.zero_grad()
            for i in range(passes):
                model(batch(rank, passes * step + i).double()).square().mean().backward()
            for index, parameter in enumerate(parameters):
                key = Key(seed=7, round=step + 1, rank=rank, tensor=index)
                assert parameter.grad is not None
                p = parameter.grad + residuals[rank][index] if error_feedback else parameter.grad
                q = compressor.decompress(compressor.compress(p, key), p.shape, p.dtype, key)
                if error_feedback:
                    q *= compressor.damping(Layout.of(p.shape))
                    residuals[rank][index] = (p - q).detach()
                sums[index] += q if total else q / n
        for index, parameter in enumerate(parameters):
            parameter.grad = sums[index]
        optimizer.step()
    return flat(model)


def check_matches_simulation(worlds: Worlds, spec: str, n: int, error_feedback: bool) -> None:
    results = worlds[n].run(trained, spec, error_feedback, {})
    expected = simulated(spec, n, error_feedback)
    for parameters, _ in results:
        assert torch.equal(parameters, results[0][0])  # all ranks sum in the same order, so they are bit-identical
        # float64; what is quantised amplifies the rounding of the weights 1/n, and top-k may choose another element
        assert torch.allclose(parameters, expected, rtol=0, atol=1e-12 if spec == BLOCKS else 1e-9)
