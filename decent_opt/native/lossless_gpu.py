"""Launchers of `lossless_triton.py`, the GPU kernels of the lossless codec.

They take flat uint8 tensors, like the functions of `compression/lossless_reference.py`. Each makes a constant number of
launches on the current stream. For 16-bit floats, the scratch memory is as large as the tensor when encoding, and twice
as large when decoding.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from decent_opt.native import gpu

_BLOCK_BYTES = 8192
_OPTIONS = {"num_warps": 8, "num_stages": 1}


def checksum(data: Tensor) -> Tensor:
    """Return the hash of the bytes as an int64 scalar."""
    total = data.new_full((), len(data), dtype=torch.int64)
    if len(data):
        with gpu.on(data.device):
            _kernels().checksum[(_blocks(data),)](data, len(data), total, **_OPTIONS)
    return total


def encode(new: Tensor, old: Tensor, is_half: bool) -> Tensor:
    """Return the body that turns `old` into `new`. The host waits for the device once, to learn its size."""
    blocks = _blocks(new)
    sizes = new.new_empty(blocks, dtype=torch.int64)
    with gpu.on(new.device):
        if is_half:
            positions = new.new_empty((blocks, _BLOCK_BYTES // 2), dtype=torch.int16)
            layouts = new.new_empty((blocks, 2), dtype=torch.int32)
            _kernels().measure_codes[(blocks,)](new, old, len(new), sizes, positions, layouts, **_OPTIONS)
        else:
            _kernels().measure_raw[(blocks,)](new, old, len(new), sizes, **_OPTIONS)

        ends = sizes.cumsum(0)
        ordinals = sizes.sign().cumsum(0)
        body_bytes = -(-blocks // 8) + int(ends[-1].add(ordinals[-1], alpha=2))
        words = new.new_zeros(-(-body_bytes // 4), dtype=torch.int32)
        body = words.view(torch.uint8)[:body_bytes]

        # Two launches, because atomic updates of a word must not race with stores to its bytes.
        if is_half:
            _kernels().write_codes[(blocks,)](new, old, len(new), sizes, positions, layouts, ends, words, **_OPTIONS)
        _kernels().write_bytes[(blocks,)](new, len(new), sizes, ends, ordinals, body, **_OPTIONS)
    return body


def decode_(body: Tensor, base: Tensor, is_half: bool) -> None:
    """Apply a body to `base` in place."""
    blocks = _blocks(base)
    spans = base.new_empty((blocks, 2), dtype=torch.int64)
    with gpu.on(base.device):
        _kernels().locate[(1,)](body, len(body), len(base), spans, **_OPTIONS)
        _kernels().decode_raw[(blocks,)](body, spans, base, len(base), **_OPTIONS)
        if is_half:
            ones = base.new_empty((blocks, _BLOCK_BYTES), dtype=torch.int16)  # two per element
            _kernels().decode_codes[(blocks,)](body, spans, base, len(base), ones, **_OPTIONS)


def _blocks(data: Tensor) -> int:
    return -(-len(data) // _BLOCK_BYTES)


def _kernels() -> Any:
    from decent_opt.native import lossless_triton  # imported lazily, since Triton is optional

    return lossless_triton
