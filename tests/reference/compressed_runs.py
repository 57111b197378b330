"""Run CPD-SGDM and its reference implementation on the same quadratic problem."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from decent_opt import CPDSGDM
from decent_opt.compression import PHILOX, Key, Layout, make_compressor, row_of
from decent_opt.simulation import NoisyQuadratics
from decent_opt.topology import make_topology
from tests.reference.compressed import CompressedSimulator
from tests.reference.rules import SGDM

SHAPES = [(90, 50), (7,), (), (64, 65), (33,)]
DIMENSION = sum(torch.Size(shape).numel() for shape in SHAPES)


class Diagonal(NoisyQuadratics):
    """Diagonal curvature, so that 9000 coordinates cost nothing: `curvature` is (n, d)."""

    def gradient(self, worker: int, x: Tensor, step: int) -> Tensor:
        g = self.curvature[worker] * (x.to(self.centre) - self.centre[worker])
        return (g + self.noise(worker, step)).type_as(x)


def problem(n: int) -> Diagonal:
    generator = torch.Generator().manual_seed(1)
    curvature = 0.1 + 0.9 * torch.rand(n, DIMENSION, generator=generator, dtype=torch.float64)
    centre = torch.randn(n, DIMENSION, generator=generator, dtype=torch.float64)
    return Diagonal(curvature, centre, sigma=0.5)


def start() -> Tensor:
    return torch.randn(DIMENSION, generator=torch.Generator().manual_seed(2), dtype=torch.float64)


def train(rank: int, n: int, steps: int, dtype: torch.dtype, options: dict[str, Any]) -> Tensor:
    """All parameters after each step, (steps, d)."""
    task = problem(n)
    cuts = [torch.Size(shape).numel() for shape in SHAPES]
    parameters = [
        torch.nn.Parameter(x.reshape(shape).to(dtype)) for x, shape in zip(start().split(cuts), SHAPES, strict=True)
    ]
    optimizer = CPDSGDM(parameters, lr=0.05, momentum=0.9, weight_decay=1e-3, **options)
    rows = []
    for step in range(1, steps + 1):
        x = torch.cat([p.detach().reshape(-1) for p in parameters])
        for p, g in zip(parameters, task.gradient(rank, x, step).split(cuts), strict=True):
            p.grad = g.reshape(p.shape).clone()
        optimizer.step()
        rows.append(torch.cat([p.detach().reshape(-1) for p in parameters]))
    optimizer.close()
    return torch.stack(rows)


def operator(spec: str, dtype: torch.dtype, seed: int = 0) -> Callable[[int, Tensor, int], Tensor]:
    """Q on the vector of all parameters as one bucket sees it: large matrices first, then what is small."""
    compressor = make_compressor(spec)
    cuts = [torch.Size(shape).numel() for shape in SHAPES]
    order = sorted(range(len(SHAPES)), key=lambda i: row_of(SHAPES[i]) == 1)
    layout = Layout.join([(cuts[i], row_of(SHAPES[i])) for i in order])

    def q(worker: int, x: Tensor, round: int) -> Tensor:
        pieces = x.to(dtype).split(cuts)
        flat = torch.cat([pieces[i] for i in order])
        key = Key(seed, round, worker, order[0] << 40, PHILOX)
        message = torch.empty(compressor.nbytes(layout, dtype), dtype=torch.uint8)
        compressor.encode(flat, layout, message, key)
        decoded = torch.zeros_like(flat)
        compressor.decode_add_(decoded, layout, message, compressor.damping(layout), key)
        back = dict(zip(order, decoded.split([cuts[i] for i in order]), strict=True))
        return torch.cat([back[i] for i in range(len(SHAPES))]).to(x)

    return q


OPTIONS: list[dict[str, Any]] = [
    {"order": "paper", "outer_momentum": 0.4, "warmup_steps": 5},
    {"order": "fresh", "outer_momentum": 0.4, "global_every": 3},
    {"order": "paper", "global_every": 4, "period": [(0, 2), (8, 3)]},
]


def simulated_rows(n: int, steps: int, spec: str, dtype: torch.dtype, options: dict[str, Any]) -> Tensor:
    simulator = CompressedSimulator(
        start().to(dtype).double(),
        problem(n).gradient,
        SGDM(0.05, 0.9, weight_decay=1e-3),
        make_topology("ring", n),
        operator(spec, dtype),
        **{"period": 3, **options},
    )
    rows = []
    for _ in range(steps):
        simulator.step()
        rows.append(simulator.X)
    return torch.stack(rows, 1)


def worst(found: list[Tensor], expected: Tensor) -> float:
    return float((torch.stack(found).double() - expected).abs().max() / expected.abs().max())
