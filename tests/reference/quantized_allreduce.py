"""Reference implementation of the quantized all-reduce, in float64 and with explicit rotation matrices.

With the gradients G_0 ... G_(n-1) of n workers, and Q_k for what is decoded from a message of sender k:

    M = mean_k Q_k(G_k)         `reduce`
    result = Q_n(M)             `broadcast`; with two workers, each computes M itself and the result is M

Q treats every tile T of at most 256 x 256 elements separately:

    Y = T / (r c)               r and c are the row and column scales, which ignore zeros
    z = R y                     for each block y of 256 elements of Y; R = H D / 16, Hadamard matrix H, random signs D
    k = the levels nearest to z / rms(z)
    Q(T) = r c R^T (S k)        S = |z|^2 / <z, k>

Q(T) is zero wherever T is. To say where, a block with zeros outside the zero rows and columns has one bit less for its
first 8, 16 or 64 levels if it has up to 1, 2 or 8 such zeros, and otherwise for all. Its S is rounded at random to 6
significant bits. With more than 8 such zeros and m < 64 nonzeros, all zeros of y are first replaced by a ramp that
raises |y|^2 by a factor of about 64 / m.

Scales are sent in bfloat16. This file imports neither arithmetic nor constants from the codec. It models vectors and
matrices of float32 gradients, but not hosts with several ranks, non-finite values or values below 1e-30.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn.functional import pad

SIZE = 256
"""The side of a tile, and the length of a block."""

LLOYD_MAX = {
    1: (0.7979,),
    2: (0.4528, 1.5104),
    3: (0.2451, 0.7560, 1.3439, 2.1519),
    4: (0.1284, 0.3880, 0.6568, 0.9423, 1.2562, 1.6180, 2.0690, 2.7326),
}
"""The positive levels of the optimal quantizer for a standard normal distribution (Max, 1960), by number of bits."""

RESOLUTION = 46.5
"""The format rounds the levels to multiples of 1 / `RESOLUTION`."""

_GOLDEN_RATIO = 0x9E3779B9


def quantized_allreduce(gradients: Sequence[Tensor], bits: int = 4) -> Tensor:
    """Return the estimate of the mean gradient that every worker receives, given one tensor per worker."""
    if len(gradients) == 1:
        return gradients[0].double()
    return broadcast(reduce(gradients, bits), bits, len(gradients))


def reduce(gradients: Sequence[Tensor], bits: int) -> Tensor:
    """Return the mean of the workers' quantized gradients."""
    return torch.stack([quantize(gradient, bits, sender) for sender, gradient in enumerate(gradients)]).mean(0)


def broadcast(mean: Tensor, bits: int, workers: int) -> Tensor:
    """Return what the workers receive of the reducers' mean."""
    return mean.double() if workers == 2 else quantize(mean, bits, sender=workers)


def quantize(gradient: Tensor, bits: int, sender: int) -> Tensor:
    """Return what is decoded from a message. Vectors, and bands of rows smaller than a block, are sent exactly."""
    if gradient.dim() > 2:
        raise ValueError(f"gradient must have at most 2 dimensions, got shape {tuple(gradient.shape)}. Reshape it.")
    result = gradient.to(torch.float64, copy=True)
    if result.dim() < 2:
        return result
    for band in result.split(SIZE):
        if min(band.shape) > 1 and band.numel() >= SIZE:
            for tile in band.split(SIZE, dim=1):
                tile.copy_(_quantize_tile(tile, bits, sender))
    return result


def _quantize_tile(tile: Tensor, bits: int, sender: int) -> Tensor:
    row_max = tile.abs().amax(1, keepdim=True)
    r = _bfloat16(_rms_of_nonzeros(_divide(tile, _rms_of_nonzeros(_divide(tile, row_max), 0)), 1))
    c = _bfloat16(_rms_of_nonzeros(_divide(tile, r), 0))
    y = _blocks(_divide(tile, r * c))
    zeros = _blocks((tile == 0) & (r * c > 0)).sum(1, keepdim=True)
    m = (y != 0).sum(1, keepdim=True)
    filling = _rms_of_nonzeros(y, 1) * ((64 - m) / (SIZE - m)).sqrt() * (0.5 + torch.arange(SIZE) / SIZE)
    y = torch.where((zeros > 8) & (m < 64) & (y == 0), filling, y)

    seed = _seed(row_max, sender)
    R = _hadamard_matrix() @ _random_signs(seed).diag() / SIZE**0.5
    z = y @ R.T

    k = _nearest_levels(z, bits)
    coarse = _nearest_levels(z, bits - 1)
    for more_than, count in ((0, 8), (1, 16), (2, 64), (8, SIZE)):
        k[:, :count] = torch.where(zeros > more_than, coarse, k)[:, :count]

    S = _divide(z.square().sum(1, keepdim=True), (z * k).sum(1, keepdim=True))
    # If a block is a row, the product of their two scales is sent as one number.
    factor = r if tile.shape[1] == SIZE else torch.ones_like(S)
    S = _divide(torch.where(zeros > 0, _round_at_random(S * factor, seed), _bfloat16(S * factor)), factor)
    return (tile != 0) * r * c * ((S * k) @ R).flatten()[: tile.numel()].view(tile.shape)


def _blocks(tile: Tensor) -> Tensor:
    return pad(tile.flatten(), (0, -tile.numel() % SIZE)).view(-1, SIZE)


def _nearest_levels(z: Tensor, bits: int) -> Tensor:
    positive = (RESOLUTION * torch.tensor(LLOYD_MAX[bits], dtype=torch.float64)).round()
    levels = torch.cat([positive, -positive])
    return levels[(RESOLUTION * _divide(z, _rms(z, 1))[..., None] - levels).abs().argmin(-1)]


def _round_at_random(scales: Tensor, seed: int) -> Tensor:
    """Round to 6 significant bits, up or down as the seed's lowest 18 bits decide."""
    mantissas, exponents = torch.frexp(scales)
    return (64 * mantissas + seed % 2**18 / 2**18).floor() / 64 * 2 ** exponents.double()


def _hadamard_matrix() -> Tensor:
    """Return Sylvester's Hadamard matrix."""
    H = torch.ones(1, 1, dtype=torch.float64)
    while len(H) < SIZE:
        H = torch.kron(H.new_tensor([[1, 1], [1, -1]]), H)
    return H


def _seed(row_max: Tensor, sender: int) -> int:
    """Return the seed that the format derives from the sender and from the float32 bits of a tile's row maxima."""
    words = row_max.flatten().float().view(torch.int32).tolist()
    return _lowbias32(sum(_lowbias32(word + row) for row, word in enumerate(words)) + sender * _GOLDEN_RATIO) // 2


def _random_signs(seed: int) -> Tensor:
    return torch.tensor([-1 if _lowbias32(seed + i * _GOLDEN_RATIO) >= 2**31 else 1 for i in range(SIZE)]).double()


def _lowbias32(x: int) -> int:
    x %= 2**32
    x = (x ^ x >> 16) * 0x7FEB352D % 2**32
    x = (x ^ x >> 15) * 0x846CA68B % 2**32
    return x ^ x >> 16


def _rms(values: Tensor, dim: int) -> Tensor:
    return values.square().mean(dim, keepdim=True).sqrt()


def _rms_of_nonzeros(values: Tensor, dim: int) -> Tensor:
    return _divide(values.square().sum(dim, keepdim=True), (values != 0).sum(dim, keepdim=True)).sqrt()


def _divide(values: Tensor, scales: Tensor) -> Tensor:
    return torch.where(scales > 0, values / scales, 0)


def _bfloat16(scales: Tensor) -> Tensor:
    return scales.bfloat16().double()
