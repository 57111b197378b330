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
_OPTIONS = {"num_warps": 8, "num_stages": 1, "enable_fp_fusion": True}
_spare_zeros: defaultdict[object, list[Tensor]] = defaultdict(list)  # by device and stream


def checksum(data: Tensor) -> Tensor:
    """Return the hash of the bytes as an int64 scalar."""
    total = _zero(data.device)
    if len(data):
        with gpu.on(data.device):
            _kernels().checksum[(_blocks(data),)](data, len(data), total, **_OPTIONS)
    return total


def encode(new: Tensor, old: Tensor, is_half: bool) -> Tensor:
    """Return the body that turns `old` into `new`. The host waits for the device once, to learn its size."""
    sizes, codes = _measure(new, old, is_half)
    return _write(new, old, sizes, codes, int(_total(sizes)))


def encode_padded(new: Tensor, old: Tensor, is_half: bool) -> Tensor:
    """Return that body in a buffer of the largest size that it can have, without waiting for the device."""
    return _write(new, old, *_measure(new, old, is_half), len(new) + 3 * _blocks(new))


def body_bytes(new: Tensor, old: Tensor, is_half: bool) -> Tensor:
    """Return the size of that body as an int64 scalar."""
    return _total(_measure(new, old, is_half)[0])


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


def _zero(device: torch.device) -> Tensor:
    """Return a new int64 zero. One launch fills many, because every all-gather takes several checksums."""
    spare = _spare_zeros[device, gpu.current_stream(device)]
    if not spare:
        spare += torch.zeros(256, dtype=torch.int64, device=device).unbind()
    return spare.pop()


def _measure(new: Tensor, old: Tensor, is_half: bool) -> tuple[Tensor, tuple[Tensor, ...]]:
    """Return the size of each block, and for 16-bit floats the positions and layouts of their codes."""
    blocks = _blocks(new)
    sizes = new.new_empty(blocks, dtype=torch.int64)
    with gpu.on(new.device):
        if not is_half:
            _kernels().measure_raw[(blocks,)](new, old, len(new), sizes, **_OPTIONS)
            return sizes, ()
        positions = new.new_empty((blocks, _BLOCK_BYTES // 2), dtype=torch.int16)
        layouts = new.new_empty((blocks, 2), dtype=torch.int32)
        _kernels().measure_codes[(blocks,)](new, old, len(new), sizes, positions, layouts, **_OPTIONS)
    return sizes, (positions, layouts)


def _total(sizes: Tensor) -> Tensor:
    """Add the bitmap, and two bytes for each changed block."""
    return sizes.add(sizes.sign(), alpha=2).sum() + -(-len(sizes) // 8)


def _write(new: Tensor, old: Tensor, sizes: Tensor, codes: tuple[Tensor, ...], nbytes: int) -> Tensor:
    blocks = len(sizes)
    ends = sizes.cumsum(0)
    ordinals = sizes.sign().cumsum(0)
    words = new.new_zeros(-(-nbytes // 4), dtype=torch.int32)
    body = words.view(torch.uint8)[:nbytes]
    with gpu.on(new.device):
        # Two launches, because atomic updates of a word must not race with stores to its bytes.
        if codes:
            _kernels().write_codes[(blocks,)](new, old, len(new), sizes, *codes, ends, words, **_OPTIONS)
        _kernels().write_bytes[(blocks,)](new, len(new), sizes, ends, ordinals, body, **_OPTIONS)
    return body


def _blocks(data: Tensor) -> int:
    return -(-len(data) // _BLOCK_BYTES)


def _kernels() -> Any:
    from decent_opt.native import lossless_triton  # imported lazily, since Triton is optional

    return lossless_triton
