"""Move the data of the emulated NCCL backends over gloo. `src/backends.h` orders the streams.

An operation exchanges its data when it is called, so all ranks must call the operations of all communicators in one
order. NCCL needs that too, but may get away without it. Like NCCL, a communicator connects at its first operation.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Iterable, Sequence
from datetime import timedelta
from functools import reduce
from types import SimpleNamespace
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import ReduceOp, distributed_c10d

from emulated_gpu.build import native

_DEFAULT_TIMEOUT = timedelta(minutes=10)
_COMBINE = {
    ReduceOp.SUM: torch.add,
    ReduceOp.AVG: torch.add,
    ReduceOp.PREMUL_SUM: torch.add,
    ReduceOp.PRODUCT: torch.mul,
    ReduceOp.MIN: torch.minimum,
    ReduceOp.MAX: torch.maximum,
}
Messages = Iterable[tuple[int, Tensor]]  # with their peers


class Options(torch._C._distributed_c10d.Backend.Options):
    def __init__(self, is_high_priority_stream: bool = False) -> None:
        super().__init__("nccl", _DEFAULT_TIMEOUT)
        self.is_high_priority_stream = is_high_priority_stream
        self.config = SimpleNamespace()

    def __deepcopy__(self, memo: object) -> Options:
        copy = Options(self.is_high_priority_stream)
        copy.config = SimpleNamespace(**vars(self.config))
        copy._timeout = self._timeout
        return copy


class Operation(NamedTuple):
    """A call of the backend, with CPU aliases of its tensors."""

    name: str
    outputs: list[Tensor]
    inputs: list[Tensor]
    peer: int
    reduction: ReduceOp


class Communicator:
    varies_order = False
    """Whether the order of sums depends on the communicator's ranks, as NCCL's rings do."""

    def __init__(self, store: dist.Store, rank: int, size: int, options: Options) -> None:
        self.options = options
        self._store = store
        self._rank = rank
        self._ranks = range(size)
        self._connections: dict[Sequence[int], dist.ProcessGroupGloo] = {}

    def run(self, calls: list[tuple[Any, ...]], is_batch: bool) -> None:
        operations = [Operation(*call) for call in calls]
        sends = [(one.peer, one.inputs[0]) for one in operations if one.name == "send"]
        receives = [(one.peer, one.outputs[0]) for one in operations if one.name == "recv"]
        if sends or receives:
            _require_contiguous(tensor for _, tensor in sends + receives)
            # A single send or receive uses a communicator of the two ranks.
            self._exchange(sends, receives, None if is_batch else tuple(sorted((self._rank, operations[0].peer))))
        for operation in operations:
            if operation.name not in ("send", "recv"):
                getattr(self, operation.name)(operation)

    def set_timeout(self, timeout: timedelta) -> None:
        self.options._timeout = timeout

    def close(self) -> None:
        self._connections.clear()

    def barrier(self, _: Operation) -> None:
        self._from_all([torch.zeros(1)] * len(self._ranks))

    def broadcast(self, call: Operation) -> None:
        sends = [(peer, call.inputs[0]) for peer in self._ranks if peer != self._rank == call.peer]
        self._exchange(sends, [(call.peer, output) for output in call.outputs])

    def gather(self, call: Operation) -> None:
        self._exchange([(call.peer, call.inputs[0])], enumerate(call.outputs))

    def scatter(self, call: Operation) -> None:
        self._exchange(enumerate(call.inputs), [(call.peer, call.outputs[0])])

    def all_to_all(self, call: Operation) -> None:
        self._exchange(enumerate(call.inputs), enumerate(call.outputs))

    def all_gather(self, call: Operation) -> None:
        for output, own in zip(call.outputs, call.inputs, strict=True):
            self._exchange([(peer, own) for peer in self._ranks], enumerate(self._rows(output, own)))

    def all_reduce(self, call: Operation) -> None:
        for tensor in call.outputs:
            tensor.copy_(self._reduced(self._from_all([tensor] * len(self._ranks)), call.reduction))

    def reduce(self, call: Operation) -> None:
        parts = [torch.empty_like(output) for output in call.outputs * len(self._ranks)]
        self._exchange([(call.peer, call.inputs[0])], enumerate(parts))
        for output in call.outputs:
            output.copy_(self._reduced(parts, call.reduction))

    def reduce_scatter(self, call: Operation) -> None:
        for output, whole in zip(call.outputs, call.inputs, strict=True):
            output.copy_(self._reduced(self._from_all(self._rows(whole, output)), call.reduction).view(output.shape))

    def reduce_scatter_list(self, call: Operation) -> None:
        call.outputs[0].copy_(self._reduced(self._from_all(call.inputs), call.reduction).view(call.outputs[0].shape))

    def _reduced(self, parts: list[Tensor], reduction: ReduceOp) -> Tensor:
        first = min(self.options.global_ranks_in_group, default=0) % len(parts) if self.varies_order else 0
        return _reduced([*parts[first:], *parts[:first]], reduction)

    def _rows(self, whole: Tensor, part: Tensor) -> list[Tensor]:
        _require_contiguous([whole, part])
        if whole.dtype != part.dtype or whole.numel() != len(self._ranks) * part.numel():
            raise ValueError("the tensors must have one dtype, and their sizes must differ by the world size")
        return list(whole.view(len(self._ranks), part.numel()))

    def _from_all(self, outgoing: Sequence[Tensor]) -> list[Tensor]:
        """Send each rank its tensor, and return the one that each rank has sent here."""
        incoming = [torch.empty_like(outgoing[self._rank]) for _ in self._ranks]
        self._exchange(enumerate(outgoing), enumerate(incoming))
        return incoming

    def _exchange(self, sends: Messages, receives: Messages, members: Sequence[int] | None = None) -> None:
        members = members or self._ranks
        if members not in self._connections:
            store = dist.PrefixStore(f"emulated {members}", self._store)
            rank = members.index(self._rank)
            self._connections[members] = dist.ProcessGroupGloo(store, rank, len(members), self.options._timeout)
            if os.environ.get("EMULATED_GPU_SHARED") == "1":
                _require_distinct_hosts(self._connections[members])
        gloo = self._connections[members]
        sends = [(peer, tensor.contiguous()) for peer, tensor in sends if tensor.numel()]
        receives = [(peer, tensor, tensor.contiguous()) for peer, tensor in receives if tensor.numel()]
        works = [gloo.recv([buffer], members.index(peer), 0) for peer, _, buffer in receives if peer != self._rank]
        works += [gloo.send([tensor], members.index(peer), 0) for peer, tensor in sends if peer != self._rank]
        for work in works:
            work.wait(self.options._timeout)
        own = (tensor for peer, tensor in sends if peer == self._rank)
        for peer, target, buffer in receives:
            target.copy_(next(own).view(target.shape) if peer == self._rank else buffer)


def install() -> None:
    backend = native().ProcessGroupNCCL2
    lazy = native().ProcessGroupNCCLLazy
    backend.Options = Options
    for module in (dist, distributed_c10d):
        vars(module).update(ProcessGroupNCCL=backend, ProcessGroupNCCL2=backend, ProcessGroupNCCLLazy=lazy)
    distributed_c10d._release_nvshmem_team_pool = lambda name: None
    dist.Logger.set_runtime_stats_and_log = lambda logger: None  # DDP's timer is in libtorch_cuda.so.


def _reduced(parts: list[Tensor], reduction: ReduceOp) -> Tensor:
    """Reduce in the given order. Like NCCL, round after each operation, so that float16 can overflow."""
    if reduction.op == ReduceOp.PREMUL_SUM:
        factor = reduction.factor
        parts = [part * (native().alias_on_cpu(factor) if isinstance(factor, Tensor) else factor) for part in parts]
    if reduction.op == ReduceOp.AVG and parts[0].is_floating_point():
        parts = [part * (1 / len(parts)) for part in parts]
    result = reduce(_COMBINE[reduction.op], parts)
    return result // len(parts) if reduction.op == ReduceOp.AVG and not result.is_floating_point() else result


def _require_distinct_hosts(gloo: dist.ProcessGroupGloo) -> None:
    hosts = torch.zeros(gloo.size(), dtype=torch.int64, device="cpu")
    hosts[gloo.rank()] = zlib.crc32(os.environ.get("NCCL_HOSTID", "").encode())
    gloo.allreduce([hosts]).wait()
    if len(hosts.unique()) < len(hosts):
        raise RuntimeError("Duplicate GPU detected: two ranks have the same NCCL_HOSTID")


def _require_contiguous(tensors: Iterable[Tensor]) -> None:
    if not all(tensor.is_contiguous() for tensor in tensors):
        raise ValueError("Tensors must be contiguous")
