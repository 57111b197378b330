"""The reference implementation of a DeepSpeed run. Each row is a replica, in the layout of its optimizers.

With ZeRO, a row concatenates one replica's shards, including padding. Elements are matched to parameters by their
initial values, which are all different.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.func import functional_call

from decent_opt.compression import Key, Layout, make_compressor, row_of
from decent_opt.local_steps.cpd.fused_ops import FEW
from decent_opt.topology import make_topology
from tests.integrations.deepspeed.small_deepspeed import MOMENTUM, PERIOD, Cell, loss, net, sgd
from tests.reference.compressed import CompressedSimulator
from tests.reference.matrix import PeriodicSimulator
from tests.reference.rules import SGDM

Start = list[tuple[int, Tensor]]
"""Of one rank: (group, master) of each tensor that its optimizer steps."""


class PaddedTwin(CompressedSimulator):
    """Padding of shards is 0, and what is 0 stays so in rounds of signs while it hears little: see fused_ops.py.

    Args:
        sizes: of the tensors that a row consists of, none longer than the elements whose mean the rule takes.
    """

    def __init__(self, sizes: list[int], *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.sizes = sizes

    def pull(self, W: Tensor) -> Tensor:
        """(W - I) Xhat, and 0 for what stays."""
        pull = super().pull(W)
        heard = self.copies + pull / (1 - W.diagonal()[:, None])
        off = (self.X - self.copies).abs().split(self.sizes, dim=1)
        around = torch.cat([one.mean(dim=1, keepdim=True).expand_as(one) for one in off], dim=1)
        return pull.masked_fill((self.X == 0) & (heard.abs() <= FEW * around), 0)


def simulated_rows(cell: Cell, starts: list[Start], topology: str, replicas: int, steps: int, **options: Any) -> Tensor:
    """All replicas after each step, (steps, replicas, d). `starts`: of the ranks that hold one replica together."""
    tensors = [pair for start in starts for pair in start]
    x0 = torch.cat([t.reshape(-1) for _, t in tensors]).double()
    rates = torch.cat([torch.full((t.numel(),), rate_of(cell, group)) for group, t in tensors]).double()
    arguments: tuple[Any, ...] = (x0, gradient(cell, x0, len(starts)), SGDM(rates, MOMENTUM))
    options = {"period": PERIOD, **options}
    simulator: PeriodicSimulator
    if cell.algorithm == "cpd":
        q, gamma = operator(starts), make_compressor("sign").gamma
        w = make_topology(topology, replicas)
        simulator = PaddedTwin([t.numel() for _, t in tensors], *arguments, w, q, gamma=gamma, order="fresh", **options)
    else:
        simulator = PeriodicSimulator(*arguments, make_topology(topology, replicas), **options)
    rows = []
    for _ in range(steps):
        simulator.step()
        rows.append(simulator.X)
    return torch.stack(rows)


def rate_of(cell: Cell, group: int) -> float:
    return float(sgd(net(), cell.groups).param_groups[group]["lr"])


def gradient(cell: Cell, x0: Tensor, shards: int) -> Callable[[int, Tensor, int], Tensor]:
    """The mean gradient of a replica's ranks over the micro-batches of a step, in the layout of `x0`."""
    model = net()
    flat = torch.cat([p.detach().reshape(-1) for p in model.parameters()]).double()
    equal = x0[None, :] == flat[:, None]
    assert bool((equal.sum(1) == 1).all()), "each parameter stands at one place of the start"
    place = equal.int().argmax(1)
    model = model.double()
    shapes = {name: p.shape for name, p in model.named_parameters()}

    def oracle(worker: int, x: Tensor, step: int) -> Tensor:
        leaf = x[place].requires_grad_()
        cut = leaf.split([shape.numel() for shape in shapes.values()])
        parameters = {name: piece.view(shape) for (name, shape), piece in zip(shapes.items(), cut, strict=True)}

        def call(batch: Tensor) -> Any:
            return functional_call(model, parameters, (batch,))

        losses = [
            loss(call, worker * shards + rank, (step - 1) * cell.accumulation + micro, torch.float64)
            for rank in range(shards)
            for micro in range(cell.accumulation)
        ]
        (found,) = torch.autograd.grad(torch.stack(losses).mean(), leaf)
        return torch.zeros_like(x).index_put((place,), found)

    return oracle


def operator(starts: list[Start]) -> Callable[[int, Tensor, int], Tensor]:
    """Q on each rank's tensors, as one bucket sees them: those with rows first, then what is small."""
    compressor = make_compressor("sign")

    def q_of_rank(shapes: list[torch.Size], x: Tensor) -> Tensor:
        cuts = [shape.numel() for shape in shapes]
        order = sorted(range(len(shapes)), key=lambda i: row_of(shapes[i]) == 1)
        layout = Layout.join([(cuts[i], row_of(shapes[i])) for i in order])
        pieces = x.split(cuts)
        message = torch.empty(compressor.nbytes(layout, x.dtype), dtype=torch.uint8)
        compressor.encode(torch.cat([pieces[i] for i in order]), layout, message, Key())
        decoded = torch.zeros_like(x)
        compressor.decode_add_(decoded, layout, message, 1.0, Key())
        back = dict(zip(order, decoded.split([cuts[i] for i in order]), strict=True))
        return torch.cat([back[i] for i in range(len(shapes))])

    def q(worker: int, x: Tensor, round: int) -> Tensor:
        parts = x.split([sum(t.numel() for _, t in start) for start in starts])
        shapes = [[t.shape for _, t in start] for start in starts]
        return torch.cat([q_of_rank(*pair) for pair in zip(shapes, parts, strict=True)])

    return q
