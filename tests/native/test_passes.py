"""The C kernels of `sparse` for replicas match the torch code, and bit for bit where replicas depend on it."""

from __future__ import annotations

import math

import pytest
import torch

from decent_opt.collectives.sparse import low_rank, passes
from decent_opt.native import cpu
from tests.native.in_torch import in_torch

pytestmark = pytest.mark.skipif(not cpu.available(), reason="needs the C kernels")
SHAPES = [(33, 70, 1), (64, 256, 3), (130, 301, 4)]  # rows, columns and rank
IS_DENSE = torch.tensor([False, True, True]).view(3, 1, 1)
cases = pytest.mark.parametrize(("rows", "columns", "rank"), SHAPES)
dtypes = pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)


def random(*shape, seed, dtype=torch.float32):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed)).to(dtype)


def in_c_and_in_torch(run):
    with in_torch():
        expected = run()
    return zip(run(), expected, strict=True)


def assert_close(found, expected):
    """Sums differ in their order, which can move a bfloat16 result to its neighbor."""
    torch.testing.assert_close(found.float(), expected.float(), rtol=2**-7, atol=2**-7, equal_nan=True)


@cases
@dtypes
def test_the_carry_its_sketch_and_the_counts(rows, columns, rank, dtype):
    def run():
        carries = random(3, rows, columns, seed=0, dtype=torch.bfloat16)
        gradients = random(3, rows, columns, seed=1, dtype=dtype)
        gradients[0] = 0
        gradients[1, 3] = gradients[1, :, 5] = gradients[1, 0, 0] = 0
        bases = random(3, columns, rank, seed=2)
        sketches, counts = passes.add_and_sketch_(carries.unbind(), gradients.unbind(), bases, torch.tensor(4.0))
        block = (rows - 1) * (columns - 1)
        assert counts.tolist() == [[0, 0], [block - 1, block], [rows * columns] * 2]
        return carries, sketches

    for found, expected in in_c_and_in_torch(run):
        assert_close(found, expected)


@cases
def test_the_right_factor_and_the_rest_of_the_carry(rows, columns, rank):
    def run():
        carries = random(3, rows, columns, seed=0, dtype=torch.bfloat16)
        carries[1, 2, 3] = math.inf
        left = low_rank.left_factor(random(3, rows, rank, seed=1))
        left[2] = math.nan
        lates = random(3, rows, columns, seed=2, dtype=torch.bfloat16).relu()
        right = passes.project_out_(carries.unbind(), lates.unbind(), left, left / rows, IS_DENSE)
        assert carries.isfinite().all() and not carries[2].any()
        return carries, right.nan_to_num(math.nan, math.nan, math.nan)

    for found, expected in in_c_and_in_torch(run):
        assert_close(found, expected)


@cases
@dtypes
@pytest.mark.parametrize("loss_scale", [1.0, 3000.0])
def test_gradients_and_late_parts_are_bit_identical(rows, columns, rank, dtype, loss_scale):
    def run():
        gradients = torch.full((3, rows, columns), math.nan, dtype=dtype)
        lates = random(3, rows, columns, seed=0, dtype=torch.bfloat16)
        lates[:, :, ::3] = 0
        left = low_rank.left_factor(random(3, rows, rank, seed=1))
        right = low_rank.on_grid(random(3, columns, rank, seed=2))
        rates = torch.tensor([2 / 9, 0, 2 / 3]).view(3, 1, 1)
        is_stale = torch.tensor([False, True, False]).view(3, 1, 1)
        passes.deliver_(gradients.unbind(), lates.unbind(), left, right, rates, IS_DENSE.flip(0), is_stale, loss_scale)
        return gradients, lates

    for found, expected in in_c_and_in_torch(run):
        assert torch.equal(found, expected)
