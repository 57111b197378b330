"""Without Triton, the codecs give the CPU's results on the fake GPU, in few and large operations."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor

from decent_opt.compression import hadamard, lossless_reference
from decent_opt.compression.tiles import Matrix, tiles_of
from decent_opt.native import gpu
from tests.gpu.fake import Log, Mode, fake_cuda, to_cuda

pytestmark = pytest.mark.skipif(torch.cuda.is_available(), reason="there is a real GPU")
CPU = torch.device("cpu")


def quantize(tiles: int, place: Callable[[Tensor], Tensor]) -> list[Tensor]:
    buffer = place(gpu.random(tiles, 1024, CPU).flatten())
    parts = [tile for index in range(tiles) for tile in tiles_of(Matrix(1024 * index, 4, 256))]
    assert all(tile.quantized for tile in parts)
    layout = hadamard.MessageLayout(parts, 4, buffer.dtype)
    messages = buffer.new_empty(1, layout.nbytes, dtype=torch.uint8)
    hadamard.encode_in_torch(buffer, layout, messages[0], 0)
    hadamard.decode_mean_in_torch(messages, layout, buffer)
    return [messages.cpu(), buffer.cpu()]


def send_differences(blocks: int, place: Callable[[Tensor], Tensor]) -> list[Tensor]:
    weights = gpu.random(blocks, lossless_reference.BLOCK_BYTES // 2, CPU).bfloat16()
    changed = weights.clone()
    changed[::2, ::50] *= 1.01  # coded blocks
    changed[1::2] *= -1  # raw blocks
    old, new = (place(values.flatten().view(torch.uint8)) for values in (weights, changed))
    body = lossless_reference.encode(new, old, is_half=True)
    lossless_reference.decode_(body, old, is_half=True)
    assert torch.equal(old.cpu(), new.cpu())
    return [body.cpu(), lossless_reference.checksum(old).cpu()]


@pytest.mark.parametrize("round_trip", [quantize, send_differences])
def test_128_pieces_take_as_many_operations_as_4(round_trip: Any) -> None:
    operations = []
    for count in (4, 128):
        with fake_cuda(), Mode():
            log = Log.begin()
            found = round_trip(count, to_cuda)
        operations.append(log.kernels)
        assert all(map(torch.equal, found, round_trip(count, Tensor.clone)))
    assert operations[0] == operations[1]
