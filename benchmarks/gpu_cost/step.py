"""One rank's training steps on the simulated GPU, with a stub transport for the other ranks."""

from __future__ import annotations

import gc
import math
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, NamedTuple
from unittest import mock

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Shard
from torch.testing._internal.distributed.fake_pg import FakeStore

from benchmarks.gpu_cost.device import CUDA, Device, Work
from decent_opt import Decentralized
from decent_opt.buckets import message
from decent_opt.collectives.allreduce.quantized import QuantizedAllReduce
from decent_opt.communication import DistributedTransport, Traffic
from decent_opt.communication.hosts import ShardedHosts
from decent_opt.communication.message_thread import MessageThread
from decent_opt.compression.tiles import matrix_of
from decent_opt.config import DecentConfig
from decent_opt.config.buckets import bytes_of_buckets
from decent_opt.integrations._internal.fsdp.shards import ShardedModel
from decent_opt.optim import integration
from decent_opt.state.param_groups import ROUND, STEP

SHARDS = 8  # of a replica under FSDP2
DDP_BUCKET_BYTES = 25 * 2**20  # DDP's default
SHRINK = 128  # divides each dimension of the parameters, and the columns of the all-reduce's matrices

_CACHING_MODULES = tuple(
    f"decent_opt.{name}" for name in ("native", "compression", "buckets", "algorithms", "communication.side_stream")
)
_COMPILES_C = ("decent_opt.native.build", "decent_opt.native.cpu", "decent_opt.native.hadamard_cpu")

Shapes = Sequence[Sequence[tuple[int, ...]]]
"""The shapes of a model's parameters, in the groups that FSDP2 reduces together."""


@dataclass(frozen=True)
class Setup:
    """What is run.

    Attributes:
        method: "cpd" with a period of 8, "allreduce", or "none" for AdamW and clipping alone.
        layout: "ddp" or "fsdp2".
        host_size: The ranks per worker, for "allreduce" under DDP.
        options: Further options of `Decentralized`, as pairs.
        shrunk: Whether to shrink the tensors, for `TimingDevice`. The buckets of "allreduce" keep their number.
    """

    method: str
    layout: str = "ddp"
    dtype: torch.dtype = torch.float32
    workers: int = 4
    host_size: int = 1
    options: tuple[tuple[str, Any], ...] = ()
    shrunk: bool = False


class Step(NamedTuple):
    """The costs of one step. The seconds are meaningful only on a `TimingDevice`."""

    training: Work
    messages: Work
    training_seconds: float
    message_seconds: float
    peak_bytes: int


class StubTransport(DistributedTransport):
    """Rank 0 of a group with NCCL and gloo, whose other ranks agree with it and send empty updates."""

    def __init__(self, size: int, device: Device) -> None:
        self.rank = 0
        self.size = size
        self.in_world = range(size)
        self.progress = (0, 0)
        self.session = "stub"
        self.timeout = 300.0
        self.message_thread = MessageThread()
        self._device = device

    is_on_gloo = True

    def is_stream_ordered(self, device: torch.device) -> bool:
        return device.type == "cuda"

    def post(self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor], round: int) -> Any:
        if any(buffer.is_cuda for buffer in (*sends.values(), *receives.values())):
            self._device.launch("nccl")  # a batch is one kernel
        else:
            for peer, buffer in receives.items():
                message.stamp(buffer, round, peer)
        return self

    def wait(self) -> Traffic:
        return Traffic()

    def average_(self, tensors: Sequence[Tensor]) -> int:
        self.broadcast_(tensors)
        for tensor in tensors:
            tensor.div_(1)  # the real transport divides the sum
        return 0

    def broadcast_(self, tensors: Sequence[Tensor], source: int = 0) -> None:
        for tensor in tensors:
            if tensor.is_cuda:
                self._device.launch("nccl")

    def gather(self, item: object) -> list[object]:
        return [item] * self.size

    def close(self) -> None:
        self.message_thread.close()


class Rank:
    """A model with fixed gradients, fused AdamW, and a method. Create it with `simulated_rank`.

    Attributes:
        numel: The number of parameters on this rank.
    """

    def __init__(self, shapes: Shapes, setup: Setup, device: Device) -> None:
        self.device = device
        self._transport = StubTransport(setup.workers, device)
        self._transport.message_thread(device.attach).result()
        mesh = DeviceMesh("cpu", list(range(SHARDS))) if setup.layout == "fsdp2" else None
        self._divisor = SHRINK if setup.shrunk else 1
        held = held_shapes(shapes, setup)
        self._parameters = [_parameter(shape, setup.dtype, mesh) for shape in held]
        self.numel = sum(map(math.prod, held))
        # The framework's buffers exist with every method, and so are part of the baseline.
        buckets = _ddp_buckets(shapes, setup.dtype) if mesh is None else reversed(_shards(shapes))
        self._buckets = [_bucket(bucket, setup.dtype, self._divisor) for bucket in buckets]
        self._allreduce: QuantizedAllReduce | None = None
        self.optimizer: Any = torch.optim.AdamW(self._parameters, lr=1e-3, fused=True)
        self._clip: Callable[..., Tensor] = nn.utils.clip_grad_norm_
        if setup.method != "none":
            self.optimizer = self._decentralized(setup)
        if isinstance(self.optimizer, Decentralized):
            self._clip = self.optimizer.clip_grad_norm_

    def step(self, number: int) -> Step:
        """Run the step and round `number`, counted from 1, and wait for the message thread.

        Earlier steps may be left out.
        """
        for group in self.optimizer.param_groups:
            if STEP in group:
                group[STEP] = number - 1
                if self._allreduce is None:
                    group[ROUND] = number - 1
        self.device.step = number
        self._new_gradients()
        self.device.memory.take_peak()
        _, messages_began = self._in_message_thread()
        _, began = self._take_work()

        if self._allreduce is not None:
            self._average_gradients(self._allreduce)
        self._clip(self._parameters, 1.0)
        self.optimizer.step()

        training, ended = self._take_work()
        messages, messages_ended = self._in_message_thread()
        return Step(
            training,
            messages,
            ended - began - training.simulation_seconds,
            messages_ended - messages_began - messages.simulation_seconds,
            self.device.memory.take_peak(),
        )

    @torch.no_grad()
    def randomize(self) -> None:
        """Replace the zeros of the parameters and gradients, since kernels may skip zeros."""
        generator = torch.Generator().manual_seed(0)
        for tensor in (*self._parameters, *(p.grad for p in self._parameters), *(flat for flat, _ in self._buckets)):
            tensor.copy_(torch.randn(tensor.shape, generator=generator))

    def close(self) -> None:
        """Complete the round in flight, and end the message thread."""
        if isinstance(self.optimizer, Decentralized):
            self.optimizer.close()
        if self._allreduce is not None:
            self._allreduce.close()
        self._transport.close()

    def _decentralized(self, setup: Setup) -> torch.optim.Optimizer:
        """Wrap the optimizer as the integrations for DDP and FSDP2 do."""
        model: nn.Module = nn.ParameterList(self._parameters)
        period = {"period": 8} if setup.method == "cpd" else {}
        options = {"algorithm": setup.method, "report": False, **period, **dict(setup.options)}
        if setup.method == "allreduce":
            config = DecentConfig(**options)
            intra_node = StubTransport(setup.host_size, self.device)
            self._allreduce = QuantizedAllReduce(
                self._transport,
                config.bits,
                intra_node=intra_node,
                bucket_bytes=bytes_of_buckets(config) // self._divisor,
            )
            self._allreduce.monitor.report.enabled = False
            return self.optimizer  # The all-reduce adds nothing to its step.
        if setup.layout == "ddp":
            return Decentralized(self.optimizer, model=model, transport=self._transport, **options)
        model = ShardedModel(model)
        model.take_over(self.optimizer)
        groups: Any = StubTransport(SHARDS, self.device), self._transport
        with mock.patch.object(integration, "connect", lambda transport, timeout: transport):
            return Decentralized(self.optimizer, model=model, process_group=ShardedHosts(*groups), **options)

    def _new_gradients(self) -> None:
        """Assign new tensor objects at the old addresses, as a backward pass with a warm allocator does."""
        for parameter in self._parameters:
            parameter.grad = parameter.grad.detach()

    def _average_gradients(self, allreduce: QuantizedAllReduce) -> None:
        """Make the calls of DDP's hook, or of FSDP2's reduction, in a backward pass."""
        average = allreduce.average_flat_ if isinstance(self._parameters[0], DTensor) else allreduce.start
        for buffer, tensors in self._buckets:
            offsets = accumulate(map(Tensor.numel, tensors), initial=0)
            average(buffer, list(map(matrix_of, tensors, offsets)))
        allreduce.end_step()

    def _take_work(self) -> tuple[Work, float]:
        return self.device.take_work(), time.thread_time()

    def _in_message_thread(self) -> tuple[Work, float]:
        return self._transport.message_thread(self._take_work).result()


@contextmanager
def simulated_rank(shapes: Shapes, setup: Setup, device: Device) -> Iterator[Rank]:
    """Yield a rank on a device that has not been used yet."""
    with ExitStack() as stack:
        if setup.layout == "fsdp2":
            dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=SHARDS)
            stack.callback(dist.destroy_process_group)
        stack.enter_context(mock.patch.multiple(message, _checksum=lambda _: 0))  # it would read the whole message
        stack.enter_context(isolated(device))
        rank = Rank(shapes, setup, device)
        stack.callback(rank.close)
        yield rank


@contextmanager
def isolated(device: Device) -> Iterator[None]:
    """Install a device, without the package's caches of earlier devices and without garbage collection."""
    with ExitStack() as stack:
        _clear_caches()
        stack.callback(_clear_caches)
        gc.disable()  # a collection would add its time, and free memory, in an arbitrary step
        stack.callback(gc.enable)
        stack.enter_context(device.installed())
        yield


def llama(layers: int, width: int, inner: int, is_tied: bool, queries_per_key: int = 4) -> Shapes:
    """Return the shapes of a Llama 3 model: the embeddings and the last norm, then each layer."""
    embeddings = [(128256, width)] * (1 if is_tied else 2)
    key = (width // queries_per_key, width)
    attention = [(width, width), key, key, (width, width)]
    layer = [*attention, (inner, width), (inner, width), (width, inner), (width,), (width,)]
    return [[*embeddings, (width,)], *[layer] * layers]


def held_shapes(shapes: Shapes, setup: Setup) -> list[tuple[int, ...]]:
    """Return the shapes of the tensors that the rank holds."""
    groups = _shards(shapes) if setup.layout == "fsdp2" else shapes
    divisor = SHRINK if setup.shrunk else 1
    return [tuple(math.ceil(size / divisor) for size in shape) for group in groups for shape in group]


def _shards(shapes: Shapes) -> Shapes:
    return [[(rows // SHARDS, *rest) for rows, *rest in group] for group in shapes]


def _clear_caches() -> None:
    """Drop the tables and streams that the package has cached for a device, since each rank has a new one."""
    for name, module in list(sys.modules.items()):
        if name.startswith(_CACHING_MODULES):
            for value in vars(module).values():
                if hasattr(value, "cache_clear") and value.__module__ not in _COMPILES_C:
                    value.cache_clear()


def _parameter(shape: tuple[int, ...], dtype: torch.dtype, mesh: DeviceMesh | None) -> nn.Parameter:
    """Return a parameter with a gradient, both zero. With a mesh, `shape` is that of this rank's rows."""

    def zeros() -> Tensor:
        local = torch.zeros(shape, dtype=dtype, device=CUDA)
        if mesh is None:
            return local
        with mock.patch.object(Tensor, "device", torch.device("cpu")):  # or it would be moved to the mesh's device
            return DTensor.from_local(local, mesh, [Shard(0)])

    parameter = nn.Parameter(zeros())
    parameter.grad = zeros()
    return parameter


def _ddp_buckets(shapes: Shapes, dtype: torch.dtype) -> Shapes:
    """Return the shapes in each of the buckets that DDP forms after its first step."""
    ready = [torch.empty(shape, dtype=dtype, device="meta") for group in reversed(shapes) for shape in reversed(group)]
    limits = [dist._DEFAULT_FIRST_BUCKET_BYTES, DDP_BUCKET_BYTES]
    assignment, _ = dist._compute_bucket_assignment_by_size(ready, limits, [], list(range(len(ready))))
    return [[tuple(ready[index].shape) for index in indices] for indices in assignment]


def _bucket(shapes: Sequence[tuple[int, ...]], dtype: torch.dtype, divisor: int) -> tuple[Tensor, list[Tensor]]:
    """Return a flat buffer of gradients, and meta tensors with their shapes. `divisor` divides their columns."""
    tensors = [torch.empty((*rest, math.ceil(columns / divisor)), device="meta") for *rest, columns in shapes]
    return torch.zeros(sum(map(Tensor.numel, tensors)), dtype=dtype, device=CUDA), tensors
