"""Typed wrappers of `hadamard.c`, the CPU kernels of the quantized all-reduce. They release the GIL while they run.

`table` lists the tiles; see `MessageLayout.table` in `compression/hadamard.py`.
"""

from __future__ import annotations

from ctypes import c_int, c_int64, c_uint32, c_void_p

import torch
from torch import Tensor

from decent_opt.native.cpu import kernel

DTYPES = (torch.float32, torch.bfloat16)
"""The dtypes of buffers that the kernels support."""

_SCRATCH = 256 * 256  # one tile


def encode(buffer: Tensor, table: Tensor, bits: int, message: Tensor, sender: int) -> None:
    """Encode tiles of a flat buffer into a message."""
    scratch = buffer.new_empty(_SCRATCH, dtype=torch.float32)
    kernel("hadamard_encode", None)(
        *_tiles(buffer, table, bits, scratch), c_void_p(message.data_ptr()), c_uint32(sender)
    )


def decode_mean(messages: Tensor, table: Tensor, bits: int, buffer: Tensor) -> None:
    """Overwrite tiles of a flat buffer with the mean of the rows of `messages`."""
    senders = c_void_p(messages.data_ptr()), c_int64(len(messages)), c_int64(messages.stride(0))
    scratch = buffer.new_empty(_SCRATCH, dtype=torch.float32)
    kernel("hadamard_decode_mean", None)(*_tiles(buffer, table, bits, scratch), *senders)
    torch.autograd.graph.increment_version(buffer)


def _tiles(buffer: Tensor, table: Tensor, bits: int, scratch: Tensor) -> tuple[object, ...]:
    values = c_void_p(buffer.data_ptr()), c_int(buffer.dtype == torch.bfloat16)
    return *values, c_void_p(table.data_ptr()), c_int64(len(table)), c_int(bits), c_void_p(scratch.data_ptr())
