"""Typed wrappers of `lossless.c`, the CPU kernels of the lossless codec. They release the GIL while they run.

They take flat uint8 tensors, like the functions of `compression/lossless_reference.py`.
"""

from __future__ import annotations

from ctypes import c_int, c_int64, c_void_p

import torch
from torch import Tensor

from decent_opt.native.cpu import kernel

_BLOCK_BYTES = 8192


def checksum(data: Tensor) -> Tensor:
    """Return the hash of the bytes as an int64 scalar."""
    return data.new_full((), kernel("lossless_checksum", c_int64)(*_span(data)), dtype=torch.int64)


def encode(new: Tensor, old: Tensor, is_half: bool) -> Tensor:
    """Return the body that turns `old` into `new`."""
    blocks = -(-new.shape[0] // _BLOCK_BYTES)
    sizes = new.new_empty(blocks, dtype=torch.int16)
    # Each block has a flag and a size, and bits are written 8 bytes at a time.
    body = new.new_empty(new.shape[0] + 3 * blocks + 8)
    pointers = (c_void_p(tensor.data_ptr()) for tensor in (old, sizes, body))
    return body[: kernel("lossless_encode", c_int64)(*_span(new), *pointers, c_int(is_half))]


def decode_(body: Tensor, base: Tensor, is_half: bool) -> None:
    """Apply a body to `base` in place."""
    kernel("lossless_decode", None)(*_span(body), *_span(base), c_int(is_half))


def _span(data: Tensor) -> tuple[c_void_p, c_int64]:
    return c_void_p(data.data_ptr()), c_int64(data.shape[0])
