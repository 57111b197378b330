"""Without Triton, the compressors and codecs match the CPU on a GPU, and the codecs use few launches."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from emulated_gpu.checks import counted
from torch import Tensor

from decent_opt.compression import Key, hadamard, lossless_reference, make_compressor, names
from decent_opt.compression.base import PHILOX
from decent_opt.compression.tiles import Matrix, tiles_of
from decent_opt.native import gpu

pytestmark = pytest.mark.gpu
CPU = torch.device("cpu")


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("spec", names())
def test_compressors_match_cpu(spec: str, dtype: torch.dtype) -> None:
    x = torch.randn(300, 700, generator=torch.Generator().manual_seed(0)).to(dtype)
    compressor, key = make_compressor(spec), Key(3, draws=PHILOX)
    decoded = [compressor.decompress(compressor.compress(y, key), y.shape, dtype, key).cpu() for y in (x, x.cuda())]
    # A GPU sums in another order, so a value on the boundary of two levels may be rounded to the other one.
    off = (decoded[0] - decoded[1]).abs() > 1e-2 * x.abs().max()
    assert float(off.float().mean()) < 1e-3


def quantize(tiles: int, device: str) -> list[Tensor]:
    buffer = gpu.random(tiles, 1024, CPU).flatten().to(device)
    parts = [tile for index in range(tiles) for tile in tiles_of(Matrix(1024 * index, 4, 256))]
    assert all(tile.quantized for tile in parts)
    layout = hadamard.MessageLayout(parts, 4, buffer.dtype)
    messages = buffer.new_empty(1, layout.nbytes, dtype=torch.uint8)
    hadamard.encode_in_torch(buffer, layout, messages[0], 0)
    hadamard.decode_mean_in_torch(messages, layout, buffer)
    return [messages.cpu(), buffer.cpu()]


def send_differences(blocks: int, device: str) -> list[Tensor]:
    weights = gpu.random(blocks, lossless_reference.BLOCK_BYTES // 2, CPU).bfloat16()
    changed = weights.clone()
    changed[::2, ::50] *= 1.01  # coded blocks
    changed[1::2] *= -1  # raw blocks
    old, new = (values.flatten().view(torch.uint8).to(device) for values in (weights, changed))
    body = lossless_reference.encode(new, old, is_half=True)
    lossless_reference.decode_(body, old, is_half=True)
    assert torch.equal(old.cpu(), new.cpu())
    return [body.cpu(), lossless_reference.checksum(old).cpu()]


@pytest.mark.emulated
@pytest.mark.parametrize("round_trip", [quantize, send_differences])
def test_128_pieces_take_as_many_launches_as_4(round_trip: Any) -> None:
    launches = []
    for count in (4, 128):
        with counted() as counts:
            found = round_trip(count, "cuda")
        launches.append(counts.launches)
        assert all(map(torch.equal, found, round_trip(count, "cpu")))
    assert launches[0] == launches[1]
