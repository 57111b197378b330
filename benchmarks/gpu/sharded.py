"""One rank's calls of the sharded collectives, in the order and sizes of FSDP2 or ZeRO-3."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

import torch
from torch import Tensor

from benchmarks.gpu.echo import EchoTransport
from benchmarks.gpu.kernels import gradient
from benchmarks.gpu.models import Shapes
from benchmarks.gpu.timing import DEVICE
from decent_opt.allreduce.sharded.group import ShardGroup
from decent_opt.allreduce.sharded.layout import BufferLayout, Gradient
from decent_opt.collectives.scratch import batched
from decent_opt.communication import DistributedTransport
from decent_opt.config import DecentConfig
from decent_opt.exchange.sharded import ShardedCollectives
from decent_opt.exchange.state import ExchangeState

MICRO_BATCHES = 2  # so that one holds its gradients and one sends them
_UPDATE = 5e-6  # the root mean square of a step of AdamW at a rate of 2e-5


class Segment:
    """This rank's shards of the parameters that the cache keeps under one key."""

    def __init__(self, shapes: Sequence[tuple[int, ...]], ranks: int, dtype: torch.dtype) -> None:
        sizes = [math.prod(shape) // ranks for shape in shapes]
        self.shapes = shapes
        self.numel = sum(sizes)
        self.master = 0.02 * torch.randn(self.numel, device=DEVICE)
        self.flat = self.master.to(dtype)
        self._shards = self.flat.split(sizes)

    def shards(self) -> Sequence[Tensor]:
        return self._shards


class Schedule(NamedTuple):
    """The segments of each collective call."""

    forward: list[list[Segment]]
    backward: list[list[Segment]]
    reductions: list[list[Segment]]
    persistent: list[Segment]  # gathered once, after the optimizer's step


def fsdp2(shapes: Shapes, ranks: int) -> Schedule:
    """Return a segment per layer, with float32 shards. The root stays gathered for the backward pass."""
    root, *layers = [[Segment(group, ranks, torch.float32)] for group in shapes]
    return Schedule([root, *layers], layers[::-1], [*layers[::-1], root], [])


def zero3(shapes: Shapes, ranks: int) -> Schedule:
    """Return a segment per parameter, in bfloat16 and in buckets of the Trainer's "auto" `reduce_bucket_size`."""
    (embedding, *head, norm), *layers = shapes
    in_order = [embedding, *(shape for layer in layers for shape in layer), norm, *head]
    segments = [Segment([shape], ranks, torch.bfloat16) for shape in in_order]

    def buckets(members: list[Segment]) -> list[list[Segment]]:
        return list(batched(members, lambda segment: ranks * segment.numel, norm[0] ** 2))

    gathers = buckets([segment for segment in segments if len(segment.shapes[0]) > 1])
    norms = [segment for segment in segments if len(segment.shapes[0]) == 1]
    return Schedule(gathers, gathers[::-1], buckets(segments[::-1]), norms)


ENGINES = {"fsdp2": fsdp2, "zero3": zero3}


class ShardedRank:
    """Rank 0 of a model that is sharded over all GPUs, and gathered and reduced in bfloat16.

    Args:
        method: "allreduce", or "plain" to do only the stand-ins for the engine's own work.
    """

    def __init__(
        self, shapes: Shapes, engine: str, method: str, hosts: int, host_size: int, itself: DistributedTransport
    ) -> None:
        self._ranks = hosts * host_size
        self._itself = itself
        self._schedule = schedule = ENGINES[engine](shapes, self._ranks)
        self._layouts = list(map(self._layout_of, schedule.reductions))
        self._streams = [torch.cuda.Stream() if DEVICE.type == "cuda" else None for _ in range(2)]

        calls = (*schedule.forward, *schedule.reductions, schedule.persistent)
        numel = self._ranks * max(sum(segment.numel for segment in call) for call in calls)
        self._output = torch.zeros(numel, dtype=torch.bfloat16, device=DEVICE)
        self._gradients = gradient((numel,), torch.bfloat16)
        self._buffer = self._gradients.clone()
        self._update = _UPDATE * torch.randn(numel // self._ranks, device=DEVICE)

        config = DecentConfig(algorithm="allreduce", report=False)
        state = ExchangeState()
        state.monitor.report.enabled = False
        state.configure(config)
        self.sharded = ShardedCollectives(config, state)
        self._collectives = None
        if method != "plain":
            by_host = [list(range(first, first + host_size)) for first in range(0, self._ranks, host_size)]
            self._collectives = self.sharded.add(ShardGroup(by_host, self._connect(), self._connect))

    def step(self) -> None:
        """Run all micro-batches and the optimizer's step."""
        for index in range(1, MICRO_BATCHES + 1):
            self.micro_batch(hold=index < MICRO_BATCHES)
        self.optimizer_step()

    def micro_batch(self, hold: bool) -> None:
        """Make the calls of a forward and of a backward pass."""
        self.sharded.begin_forward(is_training=True)
        with self._on_stream(0):
            for segments in self._schedule.forward:
                self._gather(segments)
        self.sharded.end_pass(is_backward=False)

        self.sharded.begin_backward()
        with self._on_stream(0):
            for segments in self._schedule.backward:
                self._gather(segments)
        with self._on_stream(1):
            for layout in self._layouts:
                self._reduce(layout, hold)
        for stream in filter(None, self._streams):
            torch.cuda.current_stream().wait_stream(stream)
        self.sharded.end_pass(is_backward=True)

    def optimizer_step(self) -> None:
        """Change all weights, and gather the persistent ones."""
        for segments in self._schedule.reductions:
            for segment in segments:
                segment.flat.copy_(segment.master.add_(self._update[: segment.numel]))
        if self._schedule.persistent:
            self._gather(self._schedule.persistent)
        if self._collectives is not None:
            self.sharded.end_step(DEVICE)

    def close(self) -> None:
        self.sharded.clear()

    def _on_stream(self, index: int) -> AbstractContextManager[object]:
        if (stream := self._streams[index]) is not None:
            stream.wait_stream(torch.cuda.current_stream())
        return torch.get_device_module(DEVICE).stream(stream)

    def _connect(self, members: Sequence[int] | None = None, **_: Any) -> EchoTransport:
        return EchoTransport(self._ranks if members is None else len(members), self._itself)

    def _layout_of(self, segments: list[Segment]) -> BufferLayout:
        gradients = [
            Gradient((segment, index), shape, (math.prod(shape) // self._ranks,) * self._ranks, segment.flat.dtype)
            for segment in segments
            for index, shape in enumerate(segment.shapes)
        ]
        return BufferLayout.packed(gradients, torch.bfloat16)

    def _gather(self, segments: list[Segment]) -> None:
        sizes = [segment.numel for segment in segments]
        output = self._output[: self._ranks * sum(sizes)]
        torch._foreach_copy_(output[: sum(sizes)].split(sizes), [segment.flat for segment in segments])
        if self._collectives is not None:
            sources = {segment: segment.shards for segment in segments}
            self._collectives.weights.gather_(output, list(zip(segments, sizes, strict=True)), sources)

    def _reduce(self, layout: BufferLayout, hold: bool) -> None:
        buffer = self._buffer[: layout.bounds[-1]].copy_(self._gradients[: layout.bounds[-1]])
        if self._collectives is not None:
            self._collectives.gradients.reduce_(layout, buffer, layout.row(buffer, 0), 1 / self._ranks, hold)
