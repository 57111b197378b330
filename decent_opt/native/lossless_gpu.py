"""Launchers of `lossless_triton.py`, the GPU kernels of the lossless codec.

They take flat uint8 tensors, like the functions of `compression/lossless_reference.py`. Each makes a constant number of
launches on the current stream. For 16-bit floats, the scratch memory is twice as large as the tensor.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any

import torch
from torch import Tensor

from decent_opt.native import gpu

_BLOCK_BYTES = 8192
_OPTIONS = {"num_warps": 4, "num_stages": 1, "enable_fp_fusion": True}
_spare_zeros: defaultdict[object, list[Tensor]] = defaultdict(list)  # by device, stream and shape


def checksum(data: Tensor) -> Tensor:
    """Return the int64 hash of the bytes, or that of each row of a matrix."""
    totals = _zeros(data.device, data.shape[:-1])
    if data.numel():
        with gpu.on(data.device):
            grid = _blocks(data), totals.numel()
            _kernels().checksum[grid](data, data.shape[-1], data.stride(0), totals, **_OPTIONS)
    return totals


def encode(new: Tensor, old: Tensor, is_half: bool) -> Tensor:
    """Return the body that turns `old` into `new`. The host waits for the device once, to learn its size."""
    total, sizes, codes = _measure(new, old, is_half)
    return _write(new, old, sizes, codes, int(total))


def encode_padded(new: Tensor, old: Tensor, is_half: bool) -> Tensor:
    """Return that body in a buffer of the largest size that it can have, without waiting for the device."""
    _, sizes, codes = _measure(new, old, is_half)
    return _write(new, old, sizes, codes, len(new) + 3 * _blocks(new))


def body_bytes(new: Tensor, old: Tensor, is_half: bool) -> Tensor:
    """Return the size of that body as an int64 scalar."""
    return _measure(new, old, is_half)[0]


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


def _zeros(device: torch.device, shape: tuple[int, ...] = ()) -> Tensor:
    """Return new int64 zeros. One launch fills many, because every all-gather takes checksums."""
    spare = _spare_zeros[device, gpu.current_stream(device), shape]
    if not spare:
        spare += torch.zeros((256, *shape), dtype=torch.int64, device=device).unbind()
    return spare.pop()


def _measure(new: Tensor, old: Tensor, is_half: bool) -> tuple[Tensor, Tensor, tuple[Tensor, ...]]:
    """Return the sizes of the body and of its parts, and for 16-bit floats the positions and layouts of the codes."""
    blocks = _blocks(new)
    total = _zeros(new.device)
    sizes = new.new_empty(2 * blocks, dtype=torch.int64)
    with gpu.on(new.device):
        if not is_half:
            _kernels().measure_raw[(blocks,)](new, old, len(new), sizes, total, **_OPTIONS)
            return total, sizes, ()
        positions = new.new_empty((blocks, _BLOCK_BYTES // 2), dtype=torch.int16)
        layouts = new.new_empty((blocks, 2), dtype=torch.int32)
        _kernels().measure_codes[(blocks,)](new, old, len(new), sizes, total, positions, layouts, **_OPTIONS)
    return total, sizes, (positions, layouts)


def _write(new: Tensor, old: Tensor, sizes: Tensor, codes: tuple[Tensor, ...], nbytes: int) -> Tensor:
    blocks = _blocks(new)
    ends = sizes.cumsum(0)
    words = new.new_zeros(-(-nbytes // 4), dtype=torch.int32)
    body = words.view(torch.uint8)[:nbytes]
    with gpu.on(new.device):
        # Two launches, because atomic updates of a word must not race with stores to its bytes.
        if codes:
            _kernels().write_codes[(blocks,)](new, old, len(new), sizes, *codes, ends, words, **_OPTIONS)
        _kernels().write_bytes[(blocks,)](new, len(new), sizes, ends, body, **_OPTIONS)
    return body


def _blocks(data: Tensor) -> int:
    return -(-data.shape[-1] // _BLOCK_BYTES)


def _kernels() -> Any:
    from decent_opt.native import lossless_triton  # imported lazily, since Triton is optional

    return lossless_triton
