"""The counting device and the stub transport for the sharded collectives, whose work depends on the weights' values.

Large tensors have no values, so the first element of each piece of weights stands for all of it. It holds the number
of the step, copies carry it along, and it serves as the checksum. The package thus decides by itself what has changed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import chain
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import _disable_current_modes

from benchmarks.gpu_cost.counting import HEAD, CountingDevice
from benchmarks.gpu_cost.memory import Arena
from benchmarks.gpu_cost.step import StubTransport
from decent_opt.collectives.sharded.cache import CHUNK_BYTES

HOST_SIZE = 8
WEIGHTS = torch.bfloat16  # of the all-gather


class ShardedDevice(CountingDevice):
    """Also counts transfers, and has streams, each with its own pool of memory as in CUDA's caching allocator.

    Attributes:
        difference_bits: The assumed size of a coded difference, per weight.
        transfers: The counts that `Work` lacks, by their names in `sharded_step.Costs`.
    """

    def __init__(self) -> None:
        super().__init__()
        self.memory = Arena(pool_key=lambda: self._stream)
        self.difference_bits = 16.0
        self.transfers = Counter[str]()
        self._stream: object = None  # None is the default stream
        self._uploaded: dict[int, Tensor] = {}  # the sources of the latest upload, by their address on the device

    def launch_triton(self, kernel: Any, grid: Any, *args: Any, **kwargs: Any) -> None:
        super().launch_triton(kernel, grid, *args, **kwargs)
        self.transfers["triton_bytes"] += sum(argument.nbytes for argument in args if isinstance(argument, Tensor))
        with _disable_current_modes():
            match kernel.fn.__name__, args:
                case "checksum", (data, *_, totals):
                    totals.copy_(data[..., :2].view(torch.int16)[..., 0])
                case "measure_codes", (_, _, nbytes, _, total, *_):
                    total.fill_(round(nbytes * self.difference_bits / 16))
                case "decode_codes", (_, _, base, *_):
                    base[:2].view(WEIGHTS).fill_(self.step)
                case "publish", (table, decisions, *_):
                    # It reads and writes float32 weights and a bfloat16 residual, and reads the earlier weights.
                    self.transfers["triton_bytes"] += 16 * int(table.view(len(decisions), -1)[:, 1].sum())

    def _run(self, func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        result = super()._run(func, args, kwargs)
        if func is torch.ops.aten._foreach_copy_.default:
            self._copy_stamps(*args[:2])
        elif func is torch.ops.aten.copy_.default and args[0].dtype == args[1].dtype == WEIGHTS:
            stamps(args[0]).copy_(stamps(args[1]))  # One copy may cover several pieces.
        elif func is torch.ops.aten.zero_.default:  # stands in for pieces that are not cached
            stamps(result).zero_()
        elif func is torch.ops.aten.cat.default:  # joins a header and a body
            result[:HEAD].copy_(torch.cat([part[:HEAD] for part in args[0]])[:HEAD])
        return result

    def _copy_stamps(self, targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
        """Copy the first elements. Those from the middle of a packed upload exist only in host memory."""
        pairs = list(zip(targets, sources, strict=True))
        for target, source in pairs:
            first = source[:1]
            for address, origin in self._uploaded.items():
                if source.dtype == origin.dtype and 0 <= (offset := source.data_ptr() - address) < origin.nbytes:
                    first = origin[offset // origin.itemsize :][:1]
            target[:1].copy_(first)
        self._uploaded = {target.data_ptr(): source for target, source in pairs if not self.holds(source)}

    def _count_transfer(self, source: Tensor, target: Tensor, non_blocking: bool) -> None:
        super()._count_transfer(source, target, non_blocking)
        name, host = ("upload_bytes", source) if self.holds(target) else ("download_bytes", target)
        self.transfers[name] += host.nbytes

    def _cuda_patches(self) -> dict[str, Any]:
        patches = super()._cuda_patches()
        default = patches["default_stream"]()
        return patches | {"stream": self._on_stream, "current_stream": lambda device=None: self._stream or default}

    @contextmanager
    def _on_stream(self, stream: object) -> Iterator[None]:
        previous = self._stream
        self._stream = stream
        try:
            yield
        finally:
            self._stream = previous


class EchoTransport(StubTransport):
    """Rank 0 of equal hosts, whose peers send what it sends them. Their weights therefore change when its own do."""

    _device: ShardedDevice

    def post(self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor], round: int) -> Any:
        remote = {peer: message for peer, message in sends.items() if peer >= HOST_SIZE}
        if any(buffer.is_cuda for buffer in (*sends.values(), *receives.values())):
            if len(remote) < len(sends):
                raise RuntimeError("With NCCL, the GPUs of a host must use its collectives, but got a send.")
            self._launch("nccl sends", *sends.values(), *receives.values())  # a batch is one kernel
            self._device.transfers["network_bytes"] += sum(map(len, remote.values()))
            for peer in remote.keys() & receives.keys():
                with _disable_current_modes():
                    receives[peer][:HEAD].copy_(sends[peer][:HEAD])
        else:
            self._device.transfers["round_trips"] += bool(remote)
            with _disable_current_modes():
                for peer, buffer in receives.items():
                    buffer.copy_(sends[peer])
        return self

    def all_gather_coalesced_(self, pairs: Sequence[tuple[Tensor, Tensor]]) -> None:
        self._launch("nccl all-gather", *chain(*pairs))

    def reduce_scatter_coalesced_(self, pairs: Sequence[tuple[Tensor, Tensor]]) -> None:
        self._launch("nccl reduce-scatter", *chain(*pairs))

    def gather(self, item: object) -> list[object]:
        self._device.transfers["round_trips"] += 1
        return super().gather(item)

    def _launch(self, name: str, *buffers: Tensor) -> None:
        self._device.launch(name)
        self._device.transfers["nccl_bytes"] += sum(buffer.nbytes for buffer in buffers)


def stamps(shard: Tensor) -> Tensor:
    """Return the first element of each piece of a flat shard."""
    return shard[:: CHUNK_BYTES // WEIGHTS.itemsize]
