"""One rank's calls of the sharded collectives, in the order and sizes of FSDP2 or ZeRO-3. Neither framework runs."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._python_dispatch import _disable_current_modes

from benchmarks.gpu_cost.device import CUDA
from benchmarks.gpu_cost.sharded_device import HOST_SIZE, WEIGHTS, EchoTransport, ShardedDevice, stamps
from benchmarks.gpu_cost.step import Shapes, isolated
from decent_opt.collectives.scratch import batched
from decent_opt.collectives.sharded.collectives import ShardedCollectives
from decent_opt.collectives.sharded.group import ShardGroup
from decent_opt.collectives.sharded.layout import BufferLayout, Gradient
from decent_opt.collectives.sparse.public_weights import ONE_PARAMETER
from decent_opt.collectives.state import ExchangeState
from decent_opt.config import DecentConfig


class Costs(NamedTuple):
    """What the collectives ask of one rank in a part of a step. The first three sizes are traffic in GPU memory."""

    operations: Counter[str]  # launches by name
    syncs: int
    torch_bytes: int
    triton_bytes: int = 0
    nccl_bytes: int = 0
    upload_bytes: int = 0
    download_bytes: int = 0
    network_bytes: int = 0
    round_trips: int = 0

    @property
    def launches(self) -> int:
        return self.operations.total()


class Segment:
    """This rank's shards of parameters that the cache keeps under one key."""

    def __init__(self, shapes: Sequence[tuple[int, ...]], ranks: int, dtype: torch.dtype) -> None:
        sizes = [math.prod(shape) // ranks for shape in shapes]
        self.shapes = shapes
        self.numel = sum(sizes)
        self.flat = torch.empty(self.numel, dtype=dtype, device=CUDA)
        self._shards = self.flat.split(sizes)

    def shards(self) -> Sequence[Tensor]:
        return self._shards


@dataclass(frozen=True)
class Schedule:
    """The segments of each collective call. Streams have separate memory, so it does not matter how they interleave."""

    forward: list[list[Segment]]
    backward: list[list[Segment]]
    reductions: list[list[Segment]]
    persistent: list[Segment]  # gathered once, after the optimizer's step
    gradient_dtype: torch.dtype
    packs: bool  # whether the parameters have separate buffers, so that the adapter must copy some


def fsdp2(shapes: Shapes, ranks: int) -> Schedule:
    """Return a segment per layer, with float32 shards and gradients. The root stays gathered for the backward pass."""
    root, *layers = [[Segment(group, ranks, torch.float32)] for group in shapes]
    return Schedule([root, *layers], layers[::-1], [*layers[::-1], root], [], torch.float32, packs=False)


def zero3(shapes: Shapes, ranks: int) -> Schedule:
    """Return a segment per parameter, all in bfloat16, in buckets of the Trainer's "auto" `reduce_bucket_size`."""
    (embedding, head, norm), *layers = shapes
    in_order = [embedding, *(shape for layer in layers for shape in layer), norm, head]
    segments = [Segment([shape], ranks, WEIGHTS) for shape in in_order]

    def buckets(members: list[Segment]) -> list[list[Segment]]:
        return list(batched(members, lambda segment: ranks * segment.numel, norm[0] ** 2))

    gathers = buckets([segment for segment in segments if len(segment.shapes[0]) > 1])
    norms = [segment for segment in segments if len(segment.shapes[0]) == 1]
    return Schedule(gathers, gathers[::-1], buckets(segments[::-1]), norms, WEIGHTS, packs=True)


LAYOUTS = {"fsdp2": fsdp2, "zero3": zero3}


class ShardedRank:
    """Rank 0 of a model that is sharded over all GPUs. Create it with `sharded_rank`."""

    def __init__(self, schedule: Schedule, hosts: int, device: ShardedDevice, method: str) -> None:
        self.device = device
        self._schedule = schedule
        self._ranks = hosts * HOST_SIZE
        self._layouts = list(map(self._layout_of, schedule.reductions))
        self._gather_stream = torch.cuda.Stream()
        self._reduce_stream = torch.cuda.Stream()

        # The framework's buffers last for the whole run, so that they can be subtracted from any peak.
        calls = (*schedule.forward, *schedule.reductions, schedule.persistent)
        numel = self._ranks * max(sum(segment.numel for segment in call) for call in calls)
        self._output = torch.empty(numel, dtype=WEIGHTS, device=CUDA)
        self._gradients = torch.empty(numel, dtype=schedule.gradient_dtype, device=CUDA)
        shards = [shard for call in schedule.reductions for segment in call for shard in segment.shards()]
        self._masters = [torch.empty_like(shard, dtype=torch.float32) for shard in shards]
        self.framework_bytes = device.memory.take_peak()

        shares = {"tau": 0.5} if method == "sparse" else {}
        config = DecentConfig(algorithm=method, report=False, cache_gb=1e6, **shares)  # not this machine's budget
        by_host = [list(range(first, first + HOST_SIZE)) for first in range(0, self._ranks, HOST_SIZE)]
        state = ExchangeState()
        state.monitor.report.enabled = False
        state.configure(config)
        self.sparse = state.sparse
        if self.sparse is not None:
            self.sparse.weights.locate = lambda tensors: dict.fromkeys(tensors, ONE_PARAMETER)
            self.sparse.weights.find(self._masters, {})
        self.sharded = ShardedCollectives(config, state)
        self._collectives = self.sharded.add(ShardGroup(by_host, self._connect(), self._connect))
        self._change_weights()
        self._take_costs()

    def micro_batch(self, hold: bool, is_strict: bool = False) -> Costs:
        """Run a forward and a backward pass. Like `strict_cache`, `is_strict` hides them from the fast path."""
        if not is_strict:
            self.sharded.begin_forward(is_training=True)
        with torch.cuda.stream(self._gather_stream):
            for segments in self._schedule.forward:
                self._gather(segments)
        self.sharded.end_pass(is_backward=False)

        if not is_strict:
            self.sharded.begin_backward()
        with torch.cuda.stream(self._gather_stream):
            for segments in self._schedule.backward:
                self._gather(segments)
        if self.sparse is not None and not hold:
            self.sparse.steps.begin_exchange()
        with torch.cuda.stream(self._reduce_stream):
            for layout in self._layouts:
                self._reduce(layout, hold)
        self.sharded.end_pass(is_backward=True)
        return self._take_costs()

    def optimizer_step(self) -> Costs:
        """Change all weights, and gather the persistent ones."""
        if (sparse := self.sparse) is not None:
            sparse.weights.remember(dict.fromkeys(self._masters, 0.9))
            sparse.weights.publish(sparse.period, sparse.weight_share)
            sparse.steps.end_step()
        self._change_weights()
        if self._schedule.persistent:
            self._gather(self._schedule.persistent)
        self.sharded.end_step(CUDA)
        return self._take_costs()

    def _connect(self, members: Sequence[int] | None = None, **_: Any) -> EchoTransport:
        return EchoTransport(self._ranks if members is None else len(members), self.device)

    def _layout_of(self, segments: list[Segment]) -> BufferLayout:
        dtype = self._schedule.gradient_dtype
        gradients = [
            Gradient((segment, index), shape, (math.prod(shape) // self._ranks,) * self._ranks, dtype)
            for segment in segments
            for index, shape in enumerate(segment.shapes)
        ]
        return BufferLayout.packed(gradients, dtype)

    def _gather(self, segments: list[Segment]) -> None:
        sizes = [segment.numel for segment in segments]
        output = self._output[: self._ranks * sum(sizes)]
        # DeepSpeed copies only coalesced shards into the output.
        shard = segments[0].flat if self._schedule.packs and len(segments) == 1 else None
        self._stamp(output[: sum(sizes)].split(sizes))
        lengths = list(zip(segments, sizes, strict=True))
        self._collectives.weights.gather_(output, lengths, {segment: segment.shards for segment in segments}, shard)

    def _reduce(self, layout: BufferLayout, hold: bool) -> None:
        buffer = self._gradients[: layout.bounds[-1]]
        if self._schedule.packs and len(layout.gradients) > 1:
            flats = buffer.split([sum(gradient.sizes) for gradient in layout.gradients])
            buffer = torch._chunk_cat(flats, 0, self._ranks).view(-1)
        self._collectives.gradients.reduce_(layout, buffer, layout.row(buffer, 0), 1 / self._ranks, hold)

    def _change_weights(self) -> None:
        self.device.step += 1
        self._stamp([segment.flat for segments in self._schedule.forward for segment in segments])

    def _stamp(self, shards: Sequence[Tensor]) -> None:
        """Write the step's number into the first element of each piece, without counting it."""
        with _disable_current_modes():
            for shard in shards:
                stamps(shard).fill_(self.device.step)

    def _take_costs(self) -> Costs:
        work = self.device.take_work()
        costs = Costs(work.launches, work.syncs.total(), work.torch_bytes.total(), **self.device.transfers)
        self.device.transfers.clear()
        return costs


@contextmanager
def sharded_rank(shapes: Shapes, layout: str, hosts: int, method: str = "allreduce") -> Iterator[ShardedRank]:
    """Yield a rank with an empty cache on a new device."""
    device = ShardedDevice()
    with isolated(device):
        rank = ShardedRank(LAYOUTS[layout](shapes, hosts * HOST_SIZE), hosts, device, method)
        try:
            yield rank
        finally:
            rank.sharded.clear()  # or later models of this process would find their budget used
            if rank.sparse is not None:
                rank.sparse.close()
