"""Lossless codes for flat masks and small integers. They are computed on the tensor's device and returned as bytes."""

from __future__ import annotations

import math
import zlib
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad


class Bits(NamedTuple):
    """A mask at one bit per element, or less if it is deflated."""

    length: int
    data: bytes
    is_deflated: bool

    @classmethod
    def of(cls, mask: Tensor, deflate: bool = False) -> Bits:
        """Encode a flat bool tensor."""
        if mask.is_cpu:
            data = np.packbits(mask.numpy(), bitorder="little").tobytes()
        else:
            octets = pad(mask.to(torch.uint8), (0, -len(mask) % 8)).view(-1, 8)
            data = to_bytes((octets << _shifts(mask.device)).sum(1, dtype=torch.uint8))
        if deflate:
            compressor = zlib.compressobj(1, strategy=zlib.Z_RLE)
            data = compressor.compress(data) + compressor.flush()
        return cls(len(mask), data, deflate)

    def read(self, device: torch.device) -> Tensor:
        """Decode the mask."""
        data = zlib.decompress(self.data) if self.is_deflated else self.data
        if device.type == "cpu":
            bits = np.unpackbits(np.frombuffer(data, np.uint8), count=self.length, bitorder="little")
            return torch.from_numpy(bits).view(torch.bool)
        octets = from_bytes(data, torch.uint8, device)[:, None] >> _shifts(device)
        return (octets & 1).bool().view(-1)[: self.length]


def encode_low_bits(values: Tensor, bits: int) -> list[Bits]:
    """Encode the lowest bits of each integer, one mask per bit."""
    return [Bits.of((values & (1 << bit)).bool()) for bit in range(bits)]


def append_low_bits(high: Tensor, planes: list[Bits]) -> Tensor:
    """Return high 2^b + low, where `planes` encode the b bits of low."""
    for plane in reversed(planes):
        high = torch.add(plane.read(high.device), high, alpha=2)
    return high


def encode_signed(values: Tensor) -> list[Bits]:
    """Encode int32 values near 0 in a Rice code: the high bits of each in unary, and the low bits as they are."""
    folded = (values << 1) ^ (values >> 31)  # 0, -1, 1, -2, ... become 0, 1, 2, 3, ...
    mean = int(folded.sum()) / max(1, len(values))
    bits = int(math.log2(max(1, mean + 0.4)))  # the best for a geometric distribution
    ends = (folded >> bits).add_(1).cumsum(0)
    unary = values.new_zeros(int(ends[-1:].sum()), dtype=torch.bool).index_fill_(0, ends.sub_(1), True)
    return [Bits.of(unary), *encode_low_bits(folded, bits)]


def decode_signed(code: list[Bits], device: torch.device) -> Tensor:
    """Invert `encode_signed`."""
    ends = positions(code[0].read(device)).int()
    folded = append_low_bits(ends.diff(prepend=ends.new_full((1,), -1)).sub_(1), code[1:])
    return (folded >> 1) ^ -(folded & 1)


def positions(mask: Tensor) -> Tensor:
    """Return the indices at which a flat mask is set."""
    if mask.is_cpu:
        return torch.from_numpy(np.flatnonzero(mask.numpy()))  # several times as fast as torch
    return mask.nonzero()[:, 0]


def to_bytes(values: Tensor) -> bytes:
    """Return the memory of a tensor whose dtype NumPy has."""
    return values.cpu().numpy().tobytes()


def from_bytes(data: bytes, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Invert `to_bytes`, as a flat tensor."""
    if not data:
        return torch.empty(0, dtype=dtype, device=device)
    return torch.frombuffer(bytearray(data), dtype=dtype).to(device)


def _shifts(device: torch.device) -> Tensor:
    return torch.arange(8, dtype=torch.uint8, device=device)
