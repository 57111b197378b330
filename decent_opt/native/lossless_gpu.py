"""Launchers of `lossless_triton.py`, the GPU kernels of the lossless codec.

They take flat uint8 tensors, like the functions of `compression/lossless_reference.py`. The tensors of a list may have
any dtype. Each launcher makes a constant number of launches on the current stream, however long its lists are. For
16-bit floats, the scratch memory is up to twice as large as the tensors.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decent_opt.native import gpu

_BLOCK_BYTES = 8192
_OPTIONS = {"num_warps": 4, "num_stages": 1, "enable_fp_fusion": True}
_SPARE_ZEROS = 4096
_spare_zeros: dict[object, Tensor] = {}  # by device and stream


class _Operands(NamedTuple):
    """The first arguments of the kernels that cover several tensors."""

    new: Tensor
    old: Tensor
    nbytes: int
    table: Tensor
    tensors: int


def checksum(data: Tensor) -> Tensor:
    """Return the hash of the bytes as an int64 scalar."""
    return checksums([data])[0]


def checksums(tensors: Sequence[Tensor]) -> Tensor:
    """Return the int64 hash of each tensor's bytes."""
    totals = _zeros(tensors[0].device, len(tensors))
    blocks, (data, _, *others) = _operands(tensors, tensors, totals)
    if blocks:
        with gpu.on(data.device):
            _kernels().checksum[(blocks,)](data, *others, totals, **_OPTIONS)
    return totals


def encode(new: Tensor, old: Tensor, is_half: bool) -> Tensor:
    """Return the body that turns `old` into `new`. The host waits for the device once, to learn its size."""
    totals = _zeros(new.device, 1)
    blocks, operands = _operands([new], [old], totals)
    sizes, codes = _measure(blocks, operands, is_half, totals)
    nbytes = int(totals)
    out = new.new_zeros(nbytes + -nbytes % 4)
    _write(operands, sizes, codes, totals, 0, out)
    return out[:nbytes]


def append_bodies(
    new: Sequence[Tensor], old: Sequence[Tensor], is_half: bool, totals: Tensor, earlier: int, out: Tensor
) -> None:
    """Write bodies after `earlier` others, as far as they fit `out`, without waiting for the device.

    Args:
        totals: The int64 sizes of those others, and then zeros, to which the sizes of these bodies are added.
        out: It consists of whole int32 words, and is zero after those others.
    """
    blocks, operands = _operands(new, old, totals)
    sizes, codes = _measure(blocks, operands, is_half, totals[earlier:])
    _write(operands, sizes, codes, totals, earlier, out)


def decode_(body: Tensor, base: Tensor, is_half: bool) -> None:
    """Apply a body to `base` in place."""
    blocks = _blocks(base)
    ones = base.new_empty(blocks * _BLOCK_BYTES if is_half else 1, dtype=torch.int16)  # two per element
    with gpu.on(base.device):
        _kernels().decode[(blocks,)](body, len(body), base, len(base), int(is_half), ones, **_OPTIONS)


def _zeros(device: torch.device, count: int) -> Tensor:
    """Return new int64 zeros. One launch fills many, because every all-gather takes checksums."""
    key = device, gpu.current_stream(device)
    spare = _spare_zeros.pop(key, None)  # so that no other thread takes the same
    if spare is None or spare.numel() < count:
        spare = torch.zeros(max(count, _SPARE_ZEROS), dtype=torch.int64, device=device)
    zeros, _spare_zeros[key] = spare.split_with_sizes([count, spare.numel() - count])
    return zeros


def _operands(new: Sequence[Tensor], old: Sequence[Tensor], no_table: Tensor) -> tuple[int, _Operands]:
    """Return the number of blocks, and their operands. A single pair needs no table, so any int64 tensor serves."""
    first_new = _as_bytes(new[0])
    first_old = first_new if old is new else _as_bytes(old[0])
    if len(new) == 1:
        return _blocks(first_new), _Operands(first_new, first_old, first_new.nbytes, no_table, 1)
    # Unlike addresses, distances repeat when a framework allocates another buffer for the same all-gather.
    new_origin = first_new.data_ptr()
    old_origin = first_old.data_ptr()
    rows: list[int] = []
    blocks = 0
    for one, other in zip(new, old, strict=True):
        rows += blocks, one.nbytes, one.data_ptr() - new_origin, other.data_ptr() - old_origin
        blocks += _blocks(one)
    table = _table(tuple(rows), first_new.device, gpu.current_stream(first_new.device))
    return blocks, _Operands(first_new, first_old, first_new.nbytes, table, len(new))


@lru_cache(maxsize=1024)  # fewer than `gpu.table`, because the tensors that change may differ in every step
def _table(rows: tuple[int, ...], device: torch.device, stream: object) -> Tensor:
    return gpu.upload(rows, torch.int64, device)


def _measure(blocks: int, operands: _Operands, is_half: bool, totals: Tensor) -> tuple[Tensor, tuple[Tensor, ...]]:
    """Return the sizes of the bodies' parts, and for 16-bit floats the positions and layouts of the codes."""
    sizes = totals.new_empty(2 * blocks)
    with gpu.on(totals.device):
        if not is_half:
            _kernels().measure_raw[(blocks,)](*operands, sizes, totals, **_OPTIONS)
            return sizes, ()
        positions = totals.new_empty((blocks, _BLOCK_BYTES // 2), dtype=torch.int16)
        layouts = totals.new_empty((blocks, 2), dtype=torch.int32)
        _kernels().measure_codes[(blocks,)](*operands, sizes, totals, positions, layouts, **_OPTIONS)
    return sizes, (positions, layouts)


def _write(
    operands: _Operands, sizes: Tensor, codes: tuple[Tensor, ...], totals: Tensor, earlier: int, out: Tensor
) -> None:
    grid = (len(sizes) // 2,)
    arguments = *operands, sizes, sizes.cumsum(0), totals, earlier, len(out)
    with gpu.on(out.device):
        # Two launches, because atomic updates of a word must not race with stores to its bytes.
        if codes:
            _kernels().write_codes[grid](*arguments, out.view(torch.int32), *codes, **_OPTIONS)
        _kernels().write_bytes[grid](*arguments, out, **_OPTIONS)


def _as_bytes(tensor: Tensor) -> Tensor:
    """Return a uint8 view. A contiguous tensor of less than two elements can have any stride, but `view` requires 1."""
    return (tensor if tensor.stride(0) == 1 else tensor.as_strided(tensor.shape, (1,))).data.view(torch.uint8)


def _blocks(data: Tensor) -> int:
    return -(-data.nbytes // _BLOCK_BYTES)


def _kernels() -> Any:
    from decent_opt.native import lossless_triton  # imported lazily, since Triton is optional

    return lossless_triton
