"""The codec finds each gradient in FSDP2's flat buffer, whichever parameters torch packs and in whatever order."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from decent_opt.integrations.fsdp import quantize_all_reduce
from decent_opt.testing import RankPool

# The gradients differ so much in scale that a tile which covered two of them would wipe out the smaller one.
SCALES = (1.0, 1e4, 1e-4)
ROWS = (50, 90, 70)
needs_torch_2_16 = pytest.mark.skipif(torch.__version__ < "2.16", reason="older versions of FSDP2 do not support this")


class Heads(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.weights = nn.ParameterList(torch.zeros(rows, 128) for rows in ROWS)

    def forward(self, seed: int, heads: tuple[int, ...]) -> Tensor:
        generator = torch.Generator().manual_seed(seed)
        slopes = [scale * torch.randn(rows, 128, generator=generator) for scale, rows in zip(SCALES, ROWS, strict=True)]
        return sum((self.weights[head] * slopes[head]).sum() for head in heads)


def relative_errors(rank: int, case: str) -> list[float]:
    """Return how far each gradient is from HSDP's."""
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    models = [Heads(), Heads()]
    for model in models:
        if case == "mixed dtypes":
            model.weights[1].grad_dtype = torch.bfloat16  # torch then packs the third gradient before the second.
        fully_shard(model, mesh=mesh)
    allreduce = quantize_all_reduce(models[0])
    for model in models:
        if case == "unused in the last micro-batch":
            model.set_requires_all_reduce(False)
            model(10 + rank, (0, 1, 2)).backward()
            model.set_requires_all_reduce(True)
        model(rank, (0, 1, 2) if case == "mixed dtypes" else (0, 2)).backward()
    allreduce.close()
    ours, plain = ([p.grad.to_local().float() for p in model.parameters() if p.grad is not None] for model in models)
    return [float((found - exact).norm() / exact.norm()) for found, exact in zip(ours, plain, strict=True)]


@pytest.mark.parametrize(
    ("case", "gradients"),
    [
        ("unused", 2),
        pytest.param("mixed dtypes", 3, marks=needs_torch_2_16),
        pytest.param("unused in the last micro-batch", 3, marks=needs_torch_2_16),
    ],
)
def test_each_gradient_is_quantized_on_its_own_scale(ranks: RankPool, case: str, gradients: int) -> None:
    for errors in ranks.run(relative_errors, 4, (case,)):
        assert len(errors) == gradients
        assert all(0.03 < error < 0.15 for error in errors)  # The quantizer's relative error is 0.1 at 4 bits.
