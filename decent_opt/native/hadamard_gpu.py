"""Launchers of `hadamard_triton.py`, the GPU kernels of the quantized all-reduce.

Each is one launch on the current stream. None allocates memory or synchronizes with the host. `table` lists the tiles;
see `MessageLayout.table` in `compression/hadamard.py`. `levels` are the positive levels of the quantizer. Messages
must be aligned to 16 bytes.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from decent_opt.native import gpu

DTYPES = (torch.float32, torch.bfloat16, torch.float16)
"""The dtypes of buffers that the kernels support."""

_PROGRAM = 16 * 256  # elements that one program decodes or averages
_OPTIONS = {"num_warps": 16, "num_stages": 1, "enable_fp_fusion": True}
_UNFUSED = _OPTIONS | {"enable_fp_fusion": False}  # Decoding must match the other implementations bit for bit.


def encode(buffer: Tensor, table: Tensor, levels: Sequence[int], message: Tensor, sender: int) -> None:
    """Encode tiles of a flat buffer into a message."""
    with gpu.on(buffer.device):
        _kernels().encode[(len(table),)](buffer, table, message, sender, **_quantizer(levels), **_OPTIONS)


def decode_mean(messages: Tensor, table: Tensor, levels: Sequence[int], buffer: Tensor) -> None:
    """Overwrite tiles of a flat buffer with the mean of the rows of `messages`."""
    senders = len(messages)
    with gpu.on(buffer.device):
        _kernels().decode_mean[(len(table), 256 * 256 // _PROGRAM)](
            buffer, table, messages, senders, messages.stride(0), 1 / senders,
            **_quantizer(levels), **_UNFUSED,
        )  # fmt: skip
    torch.autograd.graph.increment_version(buffer)


def mean_in_order_(own: Tensor, others: Tensor, rank: int) -> None:
    """Overwrite `own` with the mean of itself and the rows of `others`. It is summed after the first `rank` rows."""
    ranks = len(others) + 1
    with gpu.on(own.device):
        _kernels().mean_in_order[(-(-len(own) // _PROGRAM),)](own, others, len(own), rank, ranks, 1 / ranks, **_OPTIONS)
    torch.autograd.graph.increment_version(own)


def _quantizer(levels: Sequence[int]) -> dict[str, int]:
    return {"BITS": len(levels).bit_length(), "LEVELS": int.from_bytes(bytes(levels), "little")}


def _kernels() -> Any:
    from decent_opt.native import hadamard_triton  # imported lazily, since Triton is optional

    return hadamard_triton
