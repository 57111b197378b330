"""Launchers of `hadamard_triton.py`, the GPU kernels of the quantized all-reduce.

They launch on the current stream, and neither allocate memory nor synchronize with the host. `table` lists the tiles;
see `MessageLayout.table` in `compression/hadamard.py`. `levels` are the positive levels of the quantizer. Messages
must be aligned to 16 bytes.
"""

from __future__ import annotations

from functools import cache
from typing import Any

import torch
from torch import Tensor

from decent_opt.native import gpu

DTYPES = (torch.float32, torch.bfloat16, torch.float16)
"""The dtypes of buffers that the kernels support."""

_BLOCKS = 256  # of a full tile
_SPAN = 8  # blocks per program of `quantize`, which computes the columns' factors only once for them
_MEAN_BLOCK = 4096
_COARSE_LEVELS = {2: (37,), 3: (21, 70), 4: (11, 35, 62, 100)}
_OPTIONS = {"num_warps": 8, "num_stages": 1, "enable_fp_fusion": True}  # 16 warps took four times as long in bf16.
_ONE_WARP = _OPTIONS | {"num_warps": 1}
_UNFUSED = _ONE_WARP | {"enable_fp_fusion": False}  # Decoding must match the other implementations bit for bit.


def encode(buffer: Tensor, table: Tensor, levels: tuple[int, ...], message: Tensor, sender: int) -> None:
    """Encode tiles of a flat buffer into a message."""
    kernels = _kernels()
    tiles = table.shape[0]
    quantizer = _quantizer(levels)
    with gpu.on(buffer.device):
        kernels.write_scales[(tiles,)](buffer, table, message, sender, quantizer["BITS"], **_OPTIONS)
        kernels.quantize[tiles, _BLOCKS // _SPAN](buffer, table, message, **quantizer, SPAN=_SPAN, **_ONE_WARP)


def decode_mean(messages: Tensor, table: Tensor, levels: tuple[int, ...], buffer: Tensor) -> None:
    """Overwrite tiles of a flat buffer with the mean of the rows of `messages`."""
    kernels = _kernels()
    senders = messages.shape[0]
    with gpu.on(buffer.device):
        kernels.decode_mean[table.shape[0], _BLOCKS // kernels.BATCH.value](
            buffer, table, messages, senders, messages.stride(0), 1 / senders, **_quantizer(levels), **_UNFUSED
        )
    torch.autograd.graph.increment_version(buffer)


def mean_in_order_(own: Tensor, others: Tensor, rank: int) -> None:
    """Overwrite `own` with the mean of itself and the rows of `others`. It is summed after the first `rank` rows."""
    ranks = len(others) + 1
    with gpu.on(own.device):
        grid = (-(-len(own) // _MEAN_BLOCK),)
        _kernels().mean_in_order[grid](own, others, len(own), rank, ranks, 1 / ranks, _MEAN_BLOCK, **_OPTIONS)
    torch.autograd.graph.increment_version(own)


@cache
def _quantizer(levels: tuple[int, ...]) -> dict[str, int]:
    bits = len(levels).bit_length()
    coarse = sorted(2 * _COARSE_LEVELS[bits])
    return {"BITS": bits, "LEVELS": int.from_bytes(levels, "little"), "COARSE": int.from_bytes(coarse, "little")}


@cache
def _kernels() -> Any:
    from decent_opt.native import hadamard_triton  # imported lazily, since Triton is optional

    return hadamard_triton
