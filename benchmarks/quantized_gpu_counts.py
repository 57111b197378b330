"""Count what the quantized all-reduce asks of a GPU in one step of a 1B Llama. No GPU is needed, and nothing is timed.

    python benchmarks/quantized_gpu_counts.py [--bits 4]

Rank 0 runs the package's code on meta tensors, in the buckets that DDP forms by default. Triton's launches and the
transport are replaced by counters. A batch of sends and receives counts as one launch, as in NCCL. Memory traffic is
computed from the arguments of the Triton launches, assuming that no cache ever hits.
"""

from __future__ import annotations

import argparse
import weakref
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, product
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from decent_opt.algorithms.gradient_allreduce.quantized import QuantizedAllReduce
from decent_opt.communication import Traffic
from decent_opt.compression.hadamard import MessageLayout
from decent_opt.compression.tiles import Matrix, matrix_of
from decent_opt.native import gpu, hadamard_gpu

BUCKET_CAP = 25 * 2**20  # DDP's default
ENCODER_READS = 3  # of a quantized tile; see `_encode_tile`


@dataclass(frozen=True)
class Counts:
    """One rank's costs in one step."""

    buckets: int
    launches: Counter[str]
    bytes_per_parameter: float
    scratch_bytes: int
    mean_bucket_bytes: float


class Counters(TorchDispatchMode):
    """Counts torch's operations and allocations, and stands in for the module of Triton kernels."""

    def __init__(self) -> None:
        super().__init__()
        self.launches: Counter[str] = Counter()
        self.moved_bytes = 0
        self.live_bytes = 0
        self.peak_bytes = 0
        self._layouts: dict[int, MessageLayout] = {}
        self.encode = Kernel(self._encode)
        self.decode_mean = Kernel(self._decode_mean)
        self.mean_in_order = Kernel(self._mean_in_order)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if func.is_view or (isinstance(result, Tensor) and not result.is_meta):
            return result
        if "empty" not in func.__name__:
            self.launches["torch"] += 1
        if isinstance(result, Tensor) and not func._schema.is_mutable:
            self._allocate(result.nbytes)
            weakref.finalize(result.untyped_storage(), self._allocate, -result.nbytes)
        return result

    def table(self, layout: MessageLayout, device: torch.device, plain: Any = MessageLayout.table) -> Tensor:
        """Remember the layout of each table, since a meta tensor has no values."""
        table = plain(layout, device)
        self._layouts[id(table)] = layout
        return table

    def _allocate(self, nbytes: int) -> None:
        self.live_bytes += nbytes
        self.peak_bytes = max(self.peak_bytes, self.live_bytes)

    def _encode(self, buffer: Tensor, table: Tensor, *_: object, **__: object) -> None:
        layout = self._layouts[id(table)]
        reads = sum(tile.rows * tile.columns * (ENCODER_READS if tile.quantized else 1) for tile in layout.tiles)
        self._launch(reads * buffer.itemsize + layout.nbytes)

    def _decode_mean(self, buffer: Tensor, table: Tensor, messages: Tensor, *_: object, **__: object) -> None:
        writes = sum(tile.rows * tile.columns for tile in self._layouts[id(table)].tiles)
        self._launch(writes * buffer.itemsize + messages.nbytes)

    def _mean_in_order(self, own: Tensor, others: Tensor, *_: object, **__: object) -> None:
        self._launch(2 * own.nbytes + others.nbytes)

    def _launch(self, moved_bytes: int) -> None:
        self.launches["triton"] += 1
        self.moved_bytes += moved_bytes


@dataclass
class Kernel:
    """Takes Triton's `kernel[grid](...)`."""

    launch: Any

    def __getitem__(self, grid: object) -> Any:
        return self.launch


@dataclass
class CountingTransport:
    """Rank 0 of a group whose other ranks always agree."""

    size: int
    counters: Counters
    rank: int = 0

    def post(self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor], round: int) -> CountingTransport:
        self.counters.launches["nccl"] += bool(sends or receives)
        return self

    def wait(self) -> Traffic:
        return Traffic()

    def average_(self, tensors: Sequence[Tensor]) -> None:
        self.counters.launches["nccl"] += len(tensors)

    def gather(self, item: object) -> list[object]:
        return [item] * self.size


def llama_shapes(layers: int = 16, width: int = 2048, inner: int = 8192, vocabulary: int = 128256) -> list[list[int]]:
    """Return the shapes of Llama 3.2 1B in the order in which their gradients become ready."""
    mlp = [[width, inner], [inner, width], [inner, width], [width]]
    attention = [[width, width], [width // 4, width], [width // 4, width], [width, width], [width]]
    return [[width], *(mlp + attention) * layers, [vocabulary, width]]


def ddp_buckets(shapes: Sequence[Sequence[int]], dtype: torch.dtype) -> list[tuple[Tensor, list[Matrix]]]:
    """Return the buffers and matrices of the buckets that DDP forms after its first step."""
    tensors = [torch.empty(shape, dtype=dtype, device="meta") for shape in shapes]
    limits = [dist._DEFAULT_FIRST_BUCKET_BYTES, BUCKET_CAP]
    assignment, _ = dist._compute_bucket_assignment_by_size(tensors, limits, [], list(range(len(tensors))))
    buckets = []
    for indices in assignment:
        *offsets, numel = accumulate((tensors[index].numel() for index in indices), initial=0)
        matrices = [matrix_of(tensors[index], offset) for index, offset in zip(indices, offsets, strict=True)]
        buckets.append((torch.empty(numel, dtype=dtype, device="meta"), matrices))
    return buckets


def count(shapes: Sequence[Sequence[int]], dtype: torch.dtype, bits: int, workers: int, host_size: int) -> Counts:
    """Count a step after the rank has had each share once, so that all tables are on the device."""
    buckets = ddp_buckets(shapes, dtype)
    counters = Counters()
    transports: list[Any] = [CountingTransport(size, counters) for size in (workers, host_size)]
    allreduce = QuantizedAllReduce(transports[0], bits, intra_node=transports[1])
    with (
        mock.patch.object(gpu, "usable", return_value=True),
        mock.patch.object(hadamard_gpu, "_kernels", return_value=counters),
        mock.patch.object(MessageLayout, "table", autospec=True, side_effect=counters.table),
        counters,
    ):
        for _ in range(workers + 1):
            counters.launches.clear()
            counters.moved_bytes = 0
            for buffer, matrices in buckets:
                allreduce.average_flat_(buffer, matrices)
    parameters = sum(len(buffer) for buffer, _ in buckets)
    mean_bucket_bytes = parameters * dtype.itemsize / len(buckets)
    moved = counters.moved_bytes / parameters
    return Counts(len(buckets), counters.launches, moved, counters.peak_bytes, mean_bucket_bytes)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bits", type=int, default=4, choices=(2, 3, 4))
    bits = parser.parse_args().bits
    print("| gradients | workers x ranks | buckets | launches (NCCL) | bytes per parameter | scratch (mean buckets) |")
    print("|---|---|---|---|---|---|")
    for dtype, host_size, workers in product((torch.float32, torch.bfloat16), (1, 8), (2, 8)):
        counts = count(llama_shapes(), dtype, bits, workers, host_size)
        cells = [
            str(dtype).removeprefix("torch."),
            f"{workers} x {host_size}",
            str(counts.buckets),
            f"{counts.launches.total()} ({counts.launches['nccl']})",
            f"{counts.bytes_per_parameter:.1f}",
            f"{counts.scratch_bytes / 1e6:.0f} MB ({counts.scratch_bytes / counts.mean_bucket_bytes:.1f})",
        ]
        print(f"| {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
