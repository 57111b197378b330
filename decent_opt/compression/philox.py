"""Philox4x32-10: random numbers that depend only on a seed and an index, and are identical on every device.

A counter of four 32-bit words is mixed with a key of two in ten rounds (Salmon et al. 2011, "Parallel random numbers:
as easy as 1, 2, 3"). torch's CUDA generator and `triton.language.randint4x` use the same function.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from decent_opt.native import cpu, gpu

WORD = 0xFFFFFFFF
# Counters processed at once on a CPU, few enough to stay in the cache.
SLAB = 1 << 16


def uniform(seed: int, count: int, dtype: torch.dtype = torch.float32, device: torch.device | str = "cpu") -> Tensor:
    """Return `count` uniform random numbers in [0, 1).

    Number i comes from word i % 4 of counter i // 4. It is a multiple of 2^-24, or of 2^-32 in float64.
    """
    out = torch.empty(-(-count // 4), 4, dtype=dtype, device=device)
    if dtype == torch.float32 and out.device.type == "cpu" and cpu.available():
        cpu.uniform_(seed, out)
    elif dtype == torch.float32 and count and has_kernels(out.device):
        gpu.uniform_(seed, out)
    else:
        _fill(seed, out)
    return out.view(-1)[:count]


def has_kernels(device: torch.device) -> bool:
    """Return whether the Triton kernel is usable on `device`. The first call compiles and tests it."""
    return gpu.usable(device, _alike)


def _fill(seed: int, out: Tensor) -> None:
    """Fill `out` using the reference implementation in torch."""
    bits, step = 32 if out.dtype == torch.float64 else 24, SLAB if out.device.type == "cpu" else max(1, len(out))
    for first in range(0, len(out), step):
        part = out[first : first + step]
        place = torch.arange(first, first + len(part), device=out.device)
        for column, word in enumerate(philox((place, *[torch.zeros_like(place)] * 3), (seed & WORD, seed >> 32))):
            part[:, column] = word >> (32 - bits)
        part.mul_(2.0**-bits)


def _alike(device: torch.device) -> bool:
    ours, reference = (torch.empty(3000, 4, dtype=torch.float32, device=device) for _ in range(2))
    gpu.uniform_(1 << 62 | 12345, ours)
    _fill(1 << 62 | 12345, reference)
    return torch.equal(ours, reference)


def philox(counter: Sequence[Tensor], key: tuple[int, int]) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Return four random words per four-word counter. Words are int64 tensors with values below 2^32."""
    (c0, c1, c2, c3), (k0, k1) = counter, key
    for _ in range(10):
        # The product of two words may overflow into the sign of an int64, but all 64 bits are correct.
        low, high = c0 * 0xD2511F53, c2 * 0xCD9E8D57
        c0, c2 = ((high >> 32) ^ c1 ^ k0) & WORD, ((low >> 32) ^ c3 ^ k1) & WORD
        c1, c3 = high & WORD, low & WORD
        k0, k1 = (k0 + 0x9E3779B9) & WORD, (k1 + 0xBB67AE85) & WORD
    return c0, c1, c2, c3
