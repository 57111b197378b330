"""The Triton kernels of the quantized all-reduce match the reference implementation."""

from __future__ import annotations

import math

import pytest
import torch
from torch import Tensor

from decent_opt.collectives import intra_node
from decent_opt.compression import hadamard
from decent_opt.compression.hadamard import BITS, MessageLayout
from decent_opt.compression.hadamard_reference import LEVELS
from decent_opt.compression.tiles import Matrix, tiles_of
from decent_opt.native import hadamard_gpu
from tests.gpu.real_kernels import DEVICE
from tests.gpu.real_kernels import real_kernels as real_kernels
from tests.helpers.combinations import each_once, quick
from tests.helpers.masks import zeros_of

DTYPES = hadamard_gpu.DTYPES

# Aligned and wide, narrow with an incomplete block, a scalar, a gap, wide but not aligned, one column, two columns.
EDGES = [Matrix(0, 17, 280), Matrix(4760, 1, 1), Matrix(4763, 2, 257), Matrix(5277, 1, 4101), Matrix(9378, 131, 2)]
SMALL = [Matrix(0, 6, 256), Matrix(1536, 9, 40), Matrix(1896, 1, 5)]


def layout_of(matrices: list[Matrix], bits: int = 4, dtype: torch.dtype = torch.float32) -> MessageLayout:
    return MessageLayout([tile for matrix in matrices for tile in tiles_of(matrix)], bits, dtype)


def gradient(matrices: list[Matrix], dtype: torch.dtype = torch.float32, seed: int = 0) -> Tensor:
    """Return random matrices whose rows and columns differ in scale, followed by elements that belong to none."""
    generator = torch.Generator().manual_seed(seed)
    buffer = torch.randn(matrices[-1].offset + matrices[-1].numel + 9, generator=generator)
    for matrix in matrices:
        for shape in ((matrix.rows, 1), (1, matrix.columns)):
            view(buffer, matrix).mul_(torch.randn(shape, generator=generator).exp())
    return buffer.to(dtype)


def view(buffer: Tensor, matrix: Matrix) -> Tensor:
    return buffer[matrix.offset : matrix.offset + matrix.numel].view(matrix.rows, matrix.columns)


def encode(buffer: Tensor, layout: MessageLayout, sender: int = 0, garbage: int = 0xA5) -> Tensor:
    message = torch.full((layout.nbytes + 16,), garbage, dtype=torch.uint8, device=DEVICE)
    hadamard_gpu.encode(buffer.to(DEVICE), layout.table(DEVICE), LEVELS[layout.bits], message, sender)
    assert (message[layout.nbytes :] == garbage).all()
    return message[: layout.nbytes].cpu()


def encode_in_torch(buffer: Tensor, layout: MessageLayout, sender: int = 0) -> Tensor:
    message = torch.empty(layout.nbytes, dtype=torch.uint8)
    hadamard.encode_in_torch(buffer, layout, message, sender)
    return message


def decode(messages: Tensor, layout: MessageLayout, background: Tensor) -> Tensor:
    buffer = background.to(DEVICE, copy=True)
    hadamard_gpu.decode_mean(messages.to(DEVICE), layout.table(DEVICE), LEVELS[layout.bits], buffer)
    return buffer.cpu()


def decode_in_torch(messages: Tensor, layout: MessageLayout, background: Tensor) -> Tensor:
    buffer = background.clone()
    hadamard.decode_mean_in_torch(messages, layout, buffer)
    return buffer


def check_decoding(matrices: list[Matrix], bits: int, dtype: torch.dtype, senders: int) -> None:
    layout = layout_of(matrices, bits, dtype)
    buffers = [gradient(matrices, dtype, seed) for seed in range(senders)]
    messages = torch.stack([encode_in_torch(buffer, layout, sender) for sender, buffer in enumerate(buffers)])
    actual = decode(messages, layout, buffers[0])
    expected = decode_in_torch(messages, layout, buffers[0])
    assert torch.equal(actual.view(torch.uint8), expected.view(torch.uint8))


def check_encoding(matrices: list[Matrix], bits: int, dtype: torch.dtype) -> None:
    layout = layout_of(matrices, bits, dtype)
    buffer = gradient(matrices, dtype)
    actual = encode(buffer, layout, sender=5)
    expected = encode_in_torch(buffer, layout, sender=5)
    for tile, start, stop in zip(layout.tiles, layout.starts, layout.starts[1:], strict=False):
        assert not actual[start + layout.payload_bytes(tile) : stop].any()
        # The transform in float16 moves a few elements to a neighboring level. Another seed would change most bytes.
        different = (actual[start:stop] != expected[start:stop]).float().mean()
        assert different <= (0.02 if tile.quantized else 0)
    errors = [(decode_in_torch(m[None], layout, buffer).float() - buffer.float()).norm() for m in (actual, expected)]
    assert float(errors[0]) == pytest.approx(float(errors[1]), rel=0.02)


@pytest.mark.parametrize(("bits", "dtype"), each_once(BITS, DTYPES), ids=str)
def test_decoding_is_bit_identical_to_the_reference(bits: int, dtype: torch.dtype) -> None:
    check_decoding(EDGES, bits, dtype, senders=3)


@pytest.mark.parametrize(("bits", "dtype"), each_once(BITS, DTYPES), ids=str)
def test_encoding_differs_from_the_reference_only_by_rounding(bits: int, dtype: torch.dtype) -> None:
    check_encoding(EDGES, bits, dtype)


@pytest.mark.parametrize(("bits", "dtype"), each_once(BITS, DTYPES), ids=str)
def test_masked_elements_stay_zero_as_in_the_reference(bits: int, dtype: torch.dtype) -> None:
    matrices = [Matrix(0, 20, 296)]
    layout = layout_of(matrices, bits, dtype)
    buffer = gradient(matrices, dtype)
    zeros = torch.cat([zeros_of(mask, 4, 296) for mask in ("2:4", "5%", "1%", "99%", "diagonal")])
    view(buffer, matrices[0])[zeros] = 0
    message = encode(buffer, layout)
    assert (message != encode_in_torch(buffer, layout)).float().mean() < 0.02  # as in `check_encoding`
    decoded = decode(message[None], layout, buffer)
    assert not decoded[buffer == 0].any()
    assert torch.equal(decoded.view(torch.uint8), decode_in_torch(message[None], layout, buffer).view(torch.uint8))


@pytest.mark.parametrize(("bits", "dtype"), each_once(BITS, DTYPES), ids=str)
def test_the_kernels_pass_their_self_test(bits: int, dtype: torch.dtype) -> None:
    assert hadamard._SelfTest(bits, dtype)(DEVICE)


@pytest.mark.long
def test_full_tiles() -> None:
    matrices = [Matrix(0, 258, 504), Matrix(258 * 504, 1, 8192 + 3)]
    check_encoding(matrices, 4, torch.float32)
    check_decoding(matrices, 4, torch.float32, senders=1)


def test_the_largest_levels_decode_exactly() -> None:
    layout = layout_of([Matrix(0, 2, 256)])
    message = encode_in_torch(torch.ones(512), layout)
    message[:256] = 0x77  # all levels are +127
    message[128] = 0x76  # an odd sum in the second block
    assert torch.equal(*(run(message[None], layout, torch.zeros(512)) for run in (decode, decode_in_torch)))


@pytest.mark.parametrize("scale", quick([1e-25], [1e-25, 1.0, 1e30]))
def test_zero_rows_and_columns_stay_zero_at_any_scale(scale: float) -> None:
    layout = layout_of(SMALL)
    buffer = gradient(SMALL) * scale
    for matrix in SMALL[:2]:
        view(buffer, matrix)[2] = 0
        view(buffer, matrix)[:, 7] = 0
    decoded = decode(encode(buffer, layout)[None], layout, buffer)
    for matrix in SMALL[:2]:
        assert not view(decoded, matrix)[2].any()
        assert not view(decoded, matrix)[:, 7].any()
    assert ((decoded - buffer) / scale).norm() < 0.15 * (buffer / scale).norm()  # about 0.1 at 4 bits


def test_a_zero_buffer_decodes_to_positive_zeros() -> None:
    layout = layout_of(SMALL)
    decoded = decode(encode(torch.zeros(1901), layout)[None], layout, torch.ones(1901))
    assert not decoded.view(torch.int32).any()


@pytest.mark.parametrize(("value", "dtype"), each_once([math.nan, math.inf, -math.inf], DTYPES), ids=str)
def test_non_finite_elements_do_not_spread(value: float, dtype: torch.dtype) -> None:
    layout = layout_of(SMALL, dtype=dtype)
    healthy = gradient(SMALL, dtype)
    buffer = healthy.clone()
    for matrix in SMALL:
        view(buffer, matrix)[-1, 3] = value
    view(buffer, SMALL[0])[1] = value
    messages = torch.stack([encode(buffer, layout), encode(healthy, layout, sender=1)])
    decoded = decode(messages, layout, buffer)
    is_finite = buffer.isfinite()
    torch.testing.assert_close(decoded, decode_in_torch(messages, layout, buffer), rtol=0, atol=0, equal_nan=True)
    torch.testing.assert_close(decoded[~is_finite], buffer[~is_finite], equal_nan=True)
    error = (decoded - buffer)[is_finite].float().norm()
    assert error < 0.1 * buffer[is_finite].float().norm()  # about 0.07 for two messages


@pytest.mark.long
def test_offsets_beyond_32_bits() -> None:
    if DEVICE.type == "cuda" and torch.cuda.mem_get_info()[0] < 5e9:
        pytest.skip("needs 5 GB of GPU memory")
    near = layout_of(SMALL, dtype=torch.float16)
    far = layout_of([matrix._replace(offset=matrix.offset + 2**31) for matrix in SMALL], dtype=torch.float16)
    values = gradient(SMALL, torch.float16)
    buffer = torch.empty(2**31 + len(values), dtype=torch.float16, device=DEVICE)  # on the CPU only address space
    buffer[2**31 :] = values
    message = encode(buffer, far)[None]
    assert torch.equal(message[0], encode(values, near))
    hadamard_gpu.decode_mean(message.to(DEVICE), far.table(DEVICE), LEVELS[4], buffer)
    assert torch.equal(buffer[2**31 :].cpu(), decode_in_torch(message, near, values))


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_the_mean_inside_a_host_is_summed_in_rank_order(dtype: torch.dtype) -> None:
    assert intra_node._SelfTest(dtype)(DEVICE)
    values = torch.tensor([[2.0**15], [2.0**-12], [-(2.0**15)], [4.0]], dtype=dtype, device=DEVICE)
    for rank in range(4):
        own = values[rank].clone()
        hadamard_gpu.mean_in_order_(own, torch.cat([values[:rank], values[rank + 1 :]]), rank)
        assert float(own) == 1.0
