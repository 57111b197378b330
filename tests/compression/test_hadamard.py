"""The codec of the quantized all-reduce: its statistics, its edge cases, and the C kernels against torch."""

from __future__ import annotations

import math
from unittest import mock

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from decent_opt.compression import hadamard
from decent_opt.compression.tiles import Matrix, bands_of, matrices_of_slice, matrix_of, tiles_of
from decent_opt.native import cpu
from tests.helpers.combinations import quick
from tests.helpers.masks import MASKS, zeros_of
from tests.helpers.portable_kernels import portable_library

# The squared error over the squared input of EDEN with Lloyd-Max levels: D / (1 - D) for a distortion D.
ERROR = {2: 0.133, 3: 0.0358, 4: 0.0096}
COARSE_ERROR = {2: 0.571, 3: ERROR[2], 4: ERROR[3]}  # with one bit less
SHAPES = [(300, 600), (7,), (), (0, 3), (513, 257), (64, 3, 3, 3), (9000,), (1000, 2), (3, 3), (258, 5)]
IMPLEMENTATIONS = {
    "dispatched": (hadamard.encode, hadamard.decode_mean),
    "torch": (hadamard.encode_in_torch, hadamard.decode_mean_in_torch),
}


@pytest.fixture(autouse=True)
def seed():
    torch.manual_seed(0)


@pytest.fixture(params=IMPLEMENTATIONS)
def round_trip(request):
    encode, decode_mean = IMPLEMENTATIONS[request.param]

    def run(x, bits=4, senders=1):
        layout = hadamard.MessageLayout(list(tiles_of(matrix_of(x))), bits, x.dtype)
        messages = torch.empty(senders, layout.nbytes, dtype=torch.uint8)
        for sender, message in enumerate(messages):
            encode(x.flatten(), layout, message, sender)
        result = torch.empty(x.shape, dtype=x.dtype)
        decode_mean(messages, layout, result.view(-1))
        return result

    return run


def squared_error(found, expected):
    return float((found.double() - expected).square().sum() / expected.double().square().sum())


@pytest.mark.parametrize("bits", hadamard.BITS)
@pytest.mark.parametrize("shape", [(256, 512), (700, 100)])
def test_the_error_is_the_quantizers_own(round_trip, bits, shape):
    x = torch.randn(shape)
    assert squared_error(round_trip(x, bits), x) == pytest.approx(ERROR[bits], rel=0.05)


@pytest.mark.parametrize("bits", quick([2], hadamard.BITS))
@pytest.mark.parametrize("columns", [pytest.param(256, marks=pytest.mark.long), 40])
def test_the_estimate_is_unbiased(round_trip, bits, columns):
    x = torch.randn(32, columns) ** 3 + 1
    # Unbiased, independent errors fall as 1 / n. A least-squares scale would stall at 0.014 with 2 bits.
    assert squared_error(round_trip(x, bits, senders=200), x) < 1.3 * ERROR[bits] / 200


@pytest.mark.parametrize("outliers", [1, 4, 64])
@pytest.mark.parametrize("transposed", [False, True])
def test_large_columns_or_rows_do_not_increase_the_error_of_the_rest(round_trip, outliers, transposed):
    x = torch.randn(512, 512)
    x[:, :outliers] *= 1000
    found = round_trip(x.t().contiguous()).t() if transposed else round_trip(x)
    assert squared_error(found[:, outliers:], x[:, outliers:]) < 1.05 * ERROR[4]


@pytest.mark.parametrize("columns", [256, 100])
def test_zero_rows_and_columns_stay_zero(round_trip, columns):
    x = torch.randn(600, columns)
    x[::3] = 0
    x[:, 5] = 0
    x[256:512] = 0
    assert torch.equal(round_trip(x)[x == 0], x[x == 0])


@pytest.mark.parametrize("bits", hadamard.BITS)
@pytest.mark.parametrize("mask", MASKS)
def test_masked_elements_stay_zero(round_trip, bits, mask):
    zeros = zeros_of(mask, 260, 300)
    x = torch.randn(zeros.shape) * ~zeros  # half of the zeros are negative
    found = round_trip(x, bits)
    assert not found[zeros].any()
    assert squared_error(found, x) < COARSE_ERROR[bits]


@pytest.mark.parametrize("bits", hadamard.BITS)
@pytest.mark.parametrize("count", [1, 2, 3, 8, 9, 255])
def test_zeros_stay_zero_at_the_limits_of_each_record(round_trip, bits, count):
    x = torch.randn(3, 256)
    x[0, :count] = 0
    x[1, -count:] = 0
    assert not round_trip(x, bits)[x == 0].any()


@pytest.mark.parametrize("bits", hadamard.BITS)
def test_accidental_zeros_of_bfloat16_sums_hardly_change_the_error(round_trip, bits):
    x = torch.randn(2, 256, 512).bfloat16().sum(0).float()
    assert (x == 0).sum() > 100
    assert squared_error(round_trip(x, bits), x) < 1.03 * ERROR[bits]  # a mask in every block would give 3.7 times


@pytest.mark.parametrize("mask", ["1%", "50%", "99%", "triangular"])
def test_the_estimate_of_a_masked_gradient_is_unbiased(mask):
    x = torch.randn(64, 256) * ~zeros_of(mask, 64, 256)
    layout = hadamard.MessageLayout(list(tiles_of(matrix_of(x))), 2, x.dtype)
    estimates = torch.empty(200, *x.shape)
    message = torch.empty(layout.nbytes, dtype=torch.uint8)
    for sender, estimate in enumerate(estimates):
        hadamard.encode(x.flatten(), layout, message, sender)
        hadamard.decode_mean(message[None], layout, estimate.view(-1))
    # Without the filling of sparse blocks, the error of the mean of 200 is about that of one message at 99%.
    assert squared_error(estimates.mean(0), x) < 1.5 * squared_error(estimates, x.expand_as(estimates)) / 200


@pytest.mark.parametrize("value", [math.inf, math.nan])
@pytest.mark.parametrize("mask", ["1%", "50%"])
def test_a_non_finite_value_leaves_the_masks_of_other_blocks(round_trip, value, mask):
    zeros = zeros_of(mask, 20, 256)
    x = torch.randn(20, 256) * ~zeros
    x[3, 7] = value
    found = round_trip(x)
    assert torch.equal(found.isfinite(), x.isfinite())
    assert not found[4:][zeros[4:]].any()


@pytest.mark.parametrize("scale", [1e-28, 1e-20, 1e20, 1e35])
def test_the_error_does_not_depend_on_the_scale_of_a_row(round_trip, scale):
    x = torch.randn(64, 300)
    x[:32] *= scale
    found = round_trip(x)
    assert squared_error(found[:32], x[:32]) < 1.1 * ERROR[4]
    assert squared_error(found[32:], x[32:]) < 1.1 * ERROR[4]


def test_subnormal_gradients_become_zero(round_trip):
    assert not round_trip(torch.randn(64, 300) * 1e-39).any()


@pytest.mark.parametrize("value", [math.inf, -math.inf, math.nan])
@pytest.mark.parametrize("shape", [(20, 256), (20, 30), (1, 30)])
@pytest.mark.parametrize("rest", [0, 1])
def test_a_non_finite_value_keeps_its_place_and_its_kind(round_trip, value, shape, rest):
    x = rest * torch.randn(shape)
    x[0, 7] = value
    torch.testing.assert_close(round_trip(x), x, rtol=0, atol=0.6 * rest, equal_nan=True)  # six standard deviations


@pytest.mark.parametrize("bits", hadamard.BITS)
@pytest.mark.parametrize("columns", [256, 100])
@pytest.mark.parametrize("place", [(3, slice(None)), (slice(None), 5), (slice(None), slice(0, 100, 3))])
def test_the_neighbors_of_non_finite_values_keep_their_precision(round_trip, bits, columns, place):
    x = torch.randn(300, columns)
    x[place] = math.nan
    found = round_trip(x, bits)
    assert torch.equal(found.isnan(), x.isnan())
    assert squared_error(found.nan_to_num(), x.nan_to_num()) < 1.1 * COARSE_ERROR[bits]


def test_infinities_of_both_signs_become_nan_only_in_the_same_block(round_trip):
    x = torch.randn(3, 256)
    x[:2, 0] = math.inf
    x[1:, 1] = -math.inf
    found = round_trip(x)
    assert torch.equal(found.isfinite(), x.isfinite())
    assert found[0, 0] == math.inf and found[2, 1] == -math.inf and found[1, :2].isnan().all()


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64])
@pytest.mark.parametrize("shape", [(), (9000,), (9000, 1), (3, 3)])
def test_vectors_and_tiny_matrices_are_exact(round_trip, dtype, shape):
    x = torch.randn(shape, dtype=dtype)
    assert torch.equal(round_trip(x), x)


def compare_c_with_torch(bits, dtype, senders):
    matrices = [Matrix(0, 0, 0)]
    for shape in SHAPES:
        matrices.append(matrix_of(torch.empty(shape), matrices[-1].offset + matrices[-1].numel))
    layout = hadamard.MessageLayout([tile for matrix in matrices for tile in tiles_of(matrix)], bits, dtype)
    x = torch.randn(senders, sum(matrix.numel for matrix in matrices)).to(dtype)
    # The share of zeros grows along the first matrix, so all kinds of records occur. The last has narrow tiles.
    x[:, :90_000] *= torch.rand(90_000) > torch.linspace(0, 1, 90_000) ** 4
    x[:, -1000::7] = 0
    for value, places in ((math.inf, slice(500, 9000, 1700)), (-math.inf, slice(40_000, 40_300)), (math.nan, -500)):
        x[-1, places] = value
    in_c = torch.full((senders, layout.nbytes), 255, dtype=torch.uint8)
    in_torch = in_c.clone()
    for sender in range(senders):
        hadamard.encode(x[sender], layout, in_c[sender], sender)
        hadamard.encode_in_torch(x[sender], layout, in_torch[sender], sender)
    # Sums in another order can move a value across a rounding boundary, which changes the codes of a row.
    assert (in_c != in_torch).float().mean() < 0.002
    hadamard.decode_mean(in_c, layout, x[0])
    expected = torch.empty_like(x[0])
    hadamard.decode_mean_in_torch(in_c, layout, expected)
    assert torch.equal(x[0].nan_to_num(7).view(torch.uint8), expected.nan_to_num(7).view(torch.uint8))


@pytest.mark.parametrize("bits", hadamard.BITS)
@pytest.mark.parametrize(
    ("dtype", "senders"),
    [(torch.float32, 1), pytest.param(torch.float32, 3, marks=pytest.mark.long), (torch.bfloat16, 2)],
)
def test_c_decodes_the_same_bits_as_torch(bits, dtype, senders):
    assert cpu.available()
    compare_c_with_torch(bits, dtype, senders)


def test_the_portable_c_code_for_arm_decodes_the_same_bits():
    library = portable_library()
    with mock.patch.object(cpu, "library", return_value=library):
        for bits in hadamard.BITS:
            compare_c_with_torch(bits, torch.float32, 2)


@given(st.lists(st.integers(1, 300), max_size=2), st.integers(1, 3), st.data())
def test_the_tiles_of_a_slice_cover_it_once(shape, first, data):
    shape = [first, *shape]
    start = data.draw(st.integers(0, math.prod(shape)))
    stop = data.draw(st.integers(start, math.prod(shape)))
    counts = torch.zeros(5 + stop - start)
    for matrix in matrices_of_slice(shape, start, stop, offset=5):
        tiles = list(tiles_of(matrix))
        assert tiles == [tile for band in bands_of(matrix) for tile in tiles_of(band)]
        for tile in tiles:
            counts.as_strided((tile.rows, tile.columns), (tile.stride, 1), tile.offset).add_(1)
    assert counts.tolist() == [0] * 5 + [1] * (stop - start)


@pytest.mark.parametrize(
    ("tensor", "rows"),
    [
        (torch.empty(64, 32, 3, 3), 64),
        (torch.empty(64, 32, 3, 3, memory_format=torch.channels_last), 192),
        (torch.empty(8, 300, 128), 2400),  # stacked experts: 8 rows would need 2 bits of column scales per element
        (torch.empty(1, 197, 768), 197),
        (torch.empty(20, 300).t(), 20),
        (torch.empty(300, 40)[:, ::2].t(), 20),
    ],
    ids=lambda value: str(getattr(value, "shape", "")),
)
def test_the_rows_of_a_tensor(tensor, rows):
    assert matrix_of(tensor) == Matrix(0, rows, tensor.numel() // rows)
