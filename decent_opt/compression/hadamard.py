"""The codec of the quantized all-reduce: messages of tiles, and the choice between its C, Triton and torch code.

`hadamard_reference.py` has the arithmetic and the byte format. A message is the concatenation of its encoded tiles, so
any range of tiles is a message too.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate

import torch
from torch import Tensor

from decent_opt._pinned import uploaded
from decent_opt.compression import hadamard_reference as reference
from decent_opt.compression.base import wide
from decent_opt.compression.tiles import Matrix, Tile, tiles_of
from decent_opt.native import cpu, gpu, hadamard_cpu, hadamard_gpu

BITS = tuple(reference.LEVELS)
_ALIGNMENT = 16  # bytes; lets a GPU use vector loads in every tile
_BATCH = 16  # tiles that the torch code processes at once, which bounds its scratch memory
_GPU_BATCH = 128  # a batch takes hundreds of launches, whatever its size


class MessageLayout:
    """The tiles of a message and their positions in it.

    Attributes:
        starts: The byte offset of each tile, followed by the size of the message.
    """

    def __init__(self, tiles: Sequence[Tile], bits: int, dtype: torch.dtype) -> None:
        self.tiles = tiles
        self.bits = bits
        self.dtype = dtype
        sizes = (self.payload_bytes(tile) for tile in tiles)
        self.starts = list(accumulate((size + -size % _ALIGNMENT for size in sizes), initial=0))
        self._tables: dict[object, Tensor] = {}

    @property
    def nbytes(self) -> int:
        """The size of the message."""
        return self.starts[-1]

    def payload_bytes(self, tile: Tile) -> int:
        """Return the size of an encoded tile without its padding."""
        if tile.quantized:
            return reference.encoded_bytes(tile.rows, tile.columns, self.bits)
        return tile.columns * wide(self.dtype).itemsize

    def table(self, device: torch.device) -> Tensor:
        """Return what the kernels read: one int64 row (offset, rows, columns, stride, quantized, start) per tile."""
        # With a copy per stream, no kernel can run before the upload, or after the allocator has reused the memory.
        key = device, gpu.current_stream(device)
        if key not in self._tables:
            rows = [(*tile, start) for tile, start in zip(self.tiles, self.starts, strict=False)]
            self._tables[key] = uploaded(torch.tensor(rows, dtype=torch.int64, device="cpu"), device)
        return self._tables[key]


def encode(buffer: Tensor, layout: MessageLayout, message: Tensor, sender: int) -> None:
    """Encode tiles of a flat buffer into a uint8 message. Different values of `sender` give independent errors."""
    if not layout.tiles:
        return
    if _uses_c(buffer):
        hadamard_cpu.encode(buffer, layout.table(buffer.device), layout.bits, message, sender)
    elif _uses_triton(buffer, layout.bits):
        hadamard_gpu.encode(buffer, layout.table(buffer.device), reference.LEVELS[layout.bits], message, sender)
    else:
        encode_in_torch(buffer, layout, message, sender)


def decode_mean(messages: Tensor, layout: MessageLayout, buffer: Tensor) -> None:
    """Overwrite tiles of a flat buffer with the mean of the messages, a uint8 tensor of shape (senders, bytes)."""
    if not layout.tiles:
        return
    if _uses_c(buffer):
        hadamard_cpu.decode_mean(messages, layout.table(buffer.device), layout.bits, buffer)
    elif _uses_triton(buffer, layout.bits):
        hadamard_gpu.decode_mean(messages, layout.table(buffer.device), reference.LEVELS[layout.bits], buffer)
    else:
        decode_mean_in_torch(messages, layout, buffer)


def encode_in_torch(buffer: Tensor, layout: MessageLayout, message: Tensor, sender: int) -> None:
    """Like `encode`, but without the kernels."""
    message.zero_()
    for tile, regions, spans in _batches(buffer, layout):
        values = torch.stack(regions)
        if tile.quantized:
            encoded = reference.encode(values.float(), layout.bits, sender)
        else:
            encoded = values.to(wide(buffer.dtype)).flatten(1).view(torch.uint8)
        torch._foreach_copy_([message[span] for span in spans], encoded.unbind())


def decode_mean_in_torch(messages: Tensor, layout: MessageLayout, buffer: Tensor) -> None:
    """Like `decode_mean`, but without the kernels."""
    for tile, regions, spans in _batches(buffer, layout):
        # Starting from +0 also fixes the sign of every zero, which a Hadamard transform leaves open.
        total = buffer.new_zeros((len(regions), tile.rows, tile.columns), dtype=wide(buffer.dtype))
        for message in messages:
            encoded = torch.stack([message[span] for span in spans])
            if tile.quantized:
                total += reference.decode(encoded, tile.rows, tile.columns, layout.bits)
            else:
                total += encoded.view(total.dtype).view(total.shape)
        total *= 1 / len(messages)
        torch._foreach_copy_(regions, total.to(buffer.dtype).unbind())


def has_kernels(device: torch.device, bits: int, dtype: torch.dtype) -> bool:
    """Return whether the Triton kernels are usable on `device`. The first call compiles and tests them."""
    return dtype in hadamard_gpu.DTYPES and gpu.usable(device, _SelfTest(bits, dtype))


def _uses_c(buffer: Tensor) -> bool:
    return buffer.is_cpu and buffer.dtype in hadamard_cpu.DTYPES and cpu.available()


def _uses_triton(buffer: Tensor, bits: int) -> bool:
    return has_kernels(buffer.device, bits, buffer.dtype)


@dataclass(frozen=True)
class _SelfTest:
    """Compares the Triton kernels for these bits and this dtype with the torch code on the CPU.

    It may run in a DDP hook: it uses only the current stream, for which it waits, and no peer or global random state.
    Ranks may get different answers, because all implementations decode the same bits.
    """

    bits: int
    dtype: torch.dtype

    def __call__(self, device: torch.device) -> bool:
        # All paths of the kernels: an aligned tile and a narrow one, a vector, a wide tile that is not aligned, a
        # scalar, and an aligned tile with infinities.
        matrices = [
            Matrix(0, 20, 296),
            Matrix(5920, 1, 7),
            Matrix(5927, 3, 256),
            Matrix(6695, 1, 1),
            Matrix(6696, 2, 256),
        ]
        layout = MessageLayout([tile for matrix in matrices for tile in tiles_of(matrix)], self.bits, self.dtype)
        table = layout.table(device)
        levels = reference.LEVELS[self.bits]
        inputs = gpu.random(3, sum(matrix.numel for matrix in matrices), torch.device("cpu")).to(self.dtype)
        # Masks in every tile, lists of 1, 2 and 5 zeros, and a sparse block.
        for zeros in ((1, 290, 2), (6000, 6190, 3), (600, 601), (900, 902), (1200, 1205), (1480, 1730)):
            inputs[:, slice(*zeros)] = 0
        inputs[0, 6700] = torch.inf
        inputs[2, 7000:7020] = -torch.inf
        buffers = inputs.to(device, copy=True)
        messages = buffers.new_zeros(3, layout.nbytes, dtype=torch.uint8)
        torch_messages = inputs.new_empty(messages.shape, dtype=torch.uint8)
        for sender in range(3):
            hadamard_gpu.encode(buffers[sender], table, levels, messages[sender], sender)
            encode_in_torch(inputs[sender], layout, torch_messages[sender], sender)
        hadamard_gpu.decode_mean(messages, table, levels, buffers[0])

        decoded, expected = torch.empty_like(inputs[:2])
        decode_mean_in_torch(messages.cpu(), layout, decoded)
        decode_mean_in_torch(torch_messages, layout, expected)
        # Encoders round differently, which moves a few codes to a neighboring level. Other seeds would move all.
        mean = inputs.float().mean(0)
        is_finite = mean.isfinite()
        difference = (decoded.float() - expected.float())[is_finite].norm()
        quantization_error = (expected.float() - mean)[is_finite].norm()
        is_exact = (inputs == 0).all(0) | ~is_finite
        are_equal = torch.equal(buffers[0].cpu(), decoded) and torch.equal(decoded[is_exact].float(), mean[is_exact])
        return are_equal and bool(difference < 0.3 * quantization_error)


def _batches(buffer: Tensor, layout: MessageLayout) -> Iterator[tuple[Tile, list[Tensor], list[slice]]]:
    """Yield batches of tiles of one shape: one of the tiles, their views of the buffer and their spans of a message."""
    by_shape = defaultdict(list)
    for tile, start in zip(layout.tiles, layout.starts, strict=False):
        by_shape[tile.rows, tile.columns, tile.quantized].append((tile, start))
    count = _BATCH if buffer.is_cpu else _GPU_BATCH
    for alike in by_shape.values():
        for first in range(0, len(alike), count):
            batch = alike[first : first + count]
            regions = [
                buffer[tile.offset :].as_strided((tile.rows, tile.columns), (tile.stride, 1)) for tile, _ in batch
            ]
            spans = [slice(start, start + layout.payload_bytes(tile)) for tile, start in batch]
            yield batch[0][0], regions, spans
