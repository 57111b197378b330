"""The average of one bucket at 4 to 6 bits per element. Every element lies between the workers' own values.

The result thus keeps any bound, sign or zero that all workers share, as the exact average does. One worker, the
bucket's reducer, computes it from messages of the others:

    1. Plan.    The reducer finds what is equal on all workers, and chooses a grid for each block of 256 elements.
    2. Locate.  Each worker sends the cell of the grid that holds its x_k. Where the cells differ, a grid line lies
                between the workers' values. The reducer rounds the mean of the cells to half a cell, between the first
                and the last of these lines, and tells each worker how far that is from its own cell.
    3. Refine.  Where all workers are in one cell, they repeat step 2 on a finer grid inside it.
    4. Finish.  Whatever remains is averaged exactly.

A cell takes few bits because each worker has a hint R_k, an estimate of the average that is close to the others' hints.
It sends x_k - R_k coarsely and the lowest bits of the cell, from which the reducer finds the cell near its own R, as in
Moniqua (arXiv 2002.11787). Where a checksum shows that this has failed, step 4 applies. A bad hint thus only costs
bits. An element that is equal on all workers also reaches step 4, unless it is 0 or its whole block is equal.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import reduce
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from decent_opt.compression import integer_codes as codes
from decent_opt.compression.integer_codes import Bits, from_bytes, positions, to_bytes
from decent_opt.replica.bucket import Bucket, not_finite

REFINEMENTS = (3, 6)  # the bits that each repetition of step 3 adds

_BLOCK = 256
_CELL = 0.65  # relative to the typical |x - R|. Finer grids cost more in step 2, and coarser ones in step 3.
_FINEST_CELL = 2.0**-15  # relative to the typical |x|; the rounding errors that the hints accumulate are smaller
_STRIDE = 3  # cells; the precision of x - R. With b low bits, the hints may differ by (2^b - 3) / 2 cells.
_FARTHEST = 64  # cells between x and R, beyond which the exact value is cheaper than the unary code
_LARGEST = 2.0**19  # cells between x and 0, beyond which float32 is too coarse to locate them
_MOST_LOW_BITS = 12
_SAMPLED_HINTS = 256
_LEAST_SPAN = 0.8  # cells between the workers, on average over a block. With fewer, the whole block is refined.


class Survey(NamedTuple):
    """What a worker tells the reducer in step 1."""

    is_finite: bool
    zeros: Bits
    hashes: bytes  # int64 per block
    exponents: bytes  # int8 per block: log2 of the cell that suits this worker
    hints: bytes  # a sample


class Plan(NamedTuple):
    """The reducer's answer in step 1."""

    is_finite: bool
    zeros: Bits
    equal_blocks: Bits
    exponents: bytes
    low_bits: int


class Cells(NamedTuple):
    """What a worker tells the reducer in step 2."""

    outliers: Bits
    strides: list[Bits]
    low_bits: list[Bits]
    checksums: bytes  # int32 per 256 cells


class Result(NamedTuple):
    """The reducer's answer in steps 2 and 3."""

    to_refine: Bits
    to_finish: Bits
    moves: list[Bits]  # of all other elements, in half cells from the center of the receiver's cell


class GridAverage:
    """One worker's part in the average of a bucket. Between calls, it holds no memory on the bucket's device.

    Each step has three methods: the other workers ask, the reducer answers each of them, and they apply the answer. The
    reducer applies its own while it answers.

    Args:
        read_hint: Writes R_k into a flat tensor of zeros.
        weights: Those of the other workers in the mean, in the order of their messages, and then this worker's.
    """

    def __init__(self, bucket: Bucket, read_hint: Callable[[Tensor], None], weights: list[int]) -> None:
        self._weights = weights
        self.bucket = bucket
        self.is_finite = True
        self._read_hint = read_hint
        self._device = bucket.device
        self._dtype = bucket.compute_dtype
        self._low_bits = 0
        self._exponents = b""
        self._added_bits = 0  # by the refinements so far
        self._open = Bits(0, b"", False)  # the elements of the next step 2 or 3
        self._unfinished: list[Bits] = []  # those of step 4
        self._offsets: list[Bits] = []  # on the reducer: the others' cells minus its own, for the open elements

    # -- 1. plan -------------------------------------------------------------------------------------------------

    def survey(self) -> Survey:
        """Describe this worker's values."""
        x = self._read()
        hint = self._hint()
        differences = _typical_size(_blocks(x - hint))
        cells = torch.maximum(_CELL * differences, _FINEST_CELL * _typical_size(_blocks(x)))
        # With cells of at most 1, x / cell cannot underflow.
        exponents = cells.log2().round().nan_to_num().clamp(-100, 0).to(torch.int8)
        zeros = torch.cat([piece == 0 for piece in self.bucket.pieces])  # A pruning mask leaves the remainders behind.
        is_finite = not bool(not_finite([x]))
        return Survey(
            is_finite, Bits.of(zeros, True), to_bytes(_hashes(x)), to_bytes(exponents), to_bytes(hint[self._sample()])
        )

    def plan(self, surveys: list[Survey]) -> list[Plan]:
        """Choose the grid, and the low bits that span the differences between the hints."""
        everyone = [*surveys, self.survey()]
        zeros = reduce(torch.logical_and, (one.zeros.read(self._device) for one in everyone))
        hashes = self._stack([one.hashes for one in everyone], torch.int64)
        is_equal = (hashes == hashes[0]).all(0)
        exponents = self._stack([one.exponents for one in everyone], torch.int8).amax(0)

        hints = self._stack([one.hints for one in everyone], self._dtype)
        blocks = self._sample() // _BLOCK
        gaps = ((hints.amax(0) - hints.amin(0)) / _powers_of_two(exponents[blocks]))[~is_equal[blocks]]
        # Three times the 90th percentile is five standard deviations, and a few huge weights do not change it.
        gap = 3 * float(gaps.nan_to_num(posinf=0).quantile(0.9)) if len(gaps) else 0
        low_bits = min(math.ceil(math.log2(_STRIDE + 2 * gap)), _MOST_LOW_BITS)

        is_finite = all(one.is_finite for one in everyone)
        plan = Plan(is_finite, Bits.of(zeros, True), Bits.of(is_equal, True), to_bytes(exponents), low_bits)
        self.apply_plan(plan)
        return [plan] * len(surveys)

    def apply_plan(self, plan: Plan) -> None:
        """Keep what is equal on all workers, and open the rest."""
        self.is_finite = plan.is_finite
        self._exponents = plan.exponents
        self._low_bits = plan.low_bits
        zeros = plan.zeros.read(self._device)
        self._open = Bits.of(~(zeros | _per_element(plan.equal_blocks.read(self._device), len(zeros))))
        if plan.is_finite:
            self.bucket.write(self._read().masked_fill_(zeros, 0))

    # -- 2. locate, and 3. refine --------------------------------------------------------------------------------

    def locate(self) -> Cells:
        """Encode this worker's cells."""
        grid = self._grid()
        distances, outliers = _distances(grid, self._scaled_hint(grid))
        strides = distances.div_(_STRIDE).round_().masked_fill_(outliers, 0).int()
        cells = grid.cells.masked_fill_(outliers, 0).int()
        low_bits = codes.encode_low_bits(cells, self._low_bits)
        return Cells(Bits.of(outliers, True), codes.encode_signed(strides), low_bits, to_bytes(_checksums(cells)))

    def combine(self, messages: list[Cells]) -> list[Result]:
        """Decode the others' cells, and average where they differ."""
        grid = self._grid()
        hint = self._scaled_hint(grid)
        _, unknown = _distances(grid, hint)
        own = grid.cells.masked_fill(unknown, 0).int()
        guess = hint.clamp_(-2 * _LARGEST, 2 * _LARGEST).sub_(0.5)
        modulus = 2**self._low_bits
        offsets = own.new_empty(len(messages), len(own))
        for row, message in zip(offsets, messages, strict=True):
            low = codes.append_low_bits(torch.zeros_like(own), message.low_bits)
            near = guess.add(codes.decode_signed(message.strides, self._device), alpha=_STRIDE)
            outliers = message.outliers.read(self._device)
            cells = low.add_(near.sub_(low).div_(modulus).round_().int(), alpha=modulus).masked_fill_(outliers, 0)
            has_failed = _checksums(cells) != from_bytes(message.checksums, torch.int32, self._device)
            unknown |= outliers | _per_element(has_failed, len(own))
            torch.sub(cells, own, out=row)
        return self._average(grid, offsets.masked_fill_(unknown, 0), unknown)

    def refine(self, bits: int) -> list[Bits]:
        """Divide each cell into 2^bits, and encode which of them holds this worker's value."""
        self._added_bits += bits
        return codes.encode_low_bits(self._grid().cells.remainder(2**bits).int(), bits)

    def combine_refined(self, messages: list[list[Bits]], bits: int) -> list[Result]:
        """Average where the finer cells differ."""
        self._added_bits += bits
        grid = self._grid()
        coarse = codes.decode_signed(self._offsets, self._device).view(len(messages), len(grid.places))
        offsets = torch.stack([codes.append_low_bits(*pair) for pair in zip(coarse, messages, strict=True)])
        offsets -= grid.cells.remainder(2**bits).int()
        return self._average(grid, offsets, torch.zeros_like(grid.places, dtype=torch.bool))

    def apply_result(self, result: Result) -> None:
        """Write the elements that the reducer has averaged."""
        masks = result.to_refine.read(self._device), result.to_finish.read(self._device)
        self._move(self._grid(), *masks, codes.decode_signed(result.moves, self._device))

    def _average(self, grid: _Grid, offsets: Tensor, unknown: Tensor) -> list[Result]:
        """Average, given the other workers' cells relative to the reducer's, with one row per worker."""
        first = reduce(torch.minimum, offsets).clamp(max=0)
        last = reduce(torch.maximum, offsets).clamp(min=0)
        spans = last - first
        # If the workers are much closer to each other than to their hints, the grid is too coarse for a good average.
        is_coarse = _blocks(spans).sum(1) < _LEAST_SPAN * _blocks(~unknown).sum(1)
        to_refine = ((spans == 0) | _per_element(is_coarse, len(spans))) & ~unknown
        self._offsets = codes.encode_signed(offsets.index_select(1, positions(to_refine)).view(-1))

        # In half cells from the reducer's own grid line. The others count with the centers of their cells.
        *others, own = self._weights
        total = (grid.scaled - grid.cells).mul_(own).add_(sum(others) / 2)
        for row, weight in zip(offsets, others, strict=True):
            total.add_(row, alpha=weight)
        mean = total.mul_(2 / sum(self._weights)).round_().int().clamp_(2 * first + 2, 2 * last)
        done = positions(~(to_refine | unknown))
        moves = mean.index_select(0, done).sub_(1)
        masks = Bits.of(to_refine, True), Bits.of(unknown, True)
        results = [
            Result(*masks, codes.encode_signed(moves.sub(row.index_select(0, done), alpha=2))) for row in offsets
        ]
        self._move(grid, to_refine, unknown, moves)
        return results

    def _move(self, grid: _Grid, to_refine: Tensor, to_finish: Tensor, moves: Tensor) -> None:
        done = positions(~(to_refine | to_finish))
        # The sum is the same number on all workers, and only it is rounded. Rounding cannot cross a worker's value.
        scaled = grid.cells.index_select(0, done).add_(moves.add_(1), alpha=0.5)
        values = scaled.mul_(grid.sizes.index_select(0, done))
        self.bucket.write(grid.x.index_copy_(0, grid.places.index_select(0, done), values))
        self._open = self._subset(grid.places, to_refine)
        self._unfinished.append(self._subset(grid.places, to_finish))

    # -- 4. finish -----------------------------------------------------------------------------------------------

    def count_remaining(self) -> int:
        """Return the number of elements at which no grid has separated the workers. It is the same on all of them."""
        return len(self._remaining_index(slice(None)))

    def remaining(self, share: slice) -> bytes:
        """Encode this worker's values of a share of these elements."""
        return to_bytes(self._read()[self._remaining_index(share)])

    def finish(self, messages: list[bytes], share: slice) -> list[bytes]:
        """Average these values."""
        values = self._stack([*messages, self.remaining(share)], self._dtype)
        weights = values.new_tensor(self._weights).div_(sum(self._weights))
        mean = to_bytes(values.mul(weights[:, None]).sum(0).clamp_(values.amin(0), values.amax(0)))
        self.apply_remaining(mean, share)
        return [mean] * len(messages)

    def apply_remaining(self, mean: bytes, share: slice) -> None:
        """Write their average."""
        if mean:
            values = from_bytes(mean, self._dtype, self._device)
            self.bucket.write(self._read().index_copy_(0, self._remaining_index(share), values))

    # -- helpers -------------------------------------------------------------------------------------------------

    def _read(self) -> Tensor:
        x = torch.empty(self.bucket.numel, dtype=self._dtype, device=self._device)
        self.bucket.read(x)
        return x

    def _hint(self) -> Tensor:
        hint = torch.zeros(self.bucket.numel, dtype=self._dtype, device=self._device)
        self._read_hint(hint)
        return hint.nan_to_num_()

    def _scaled_hint(self, grid: _Grid) -> Tensor:
        return self._hint().index_select(0, grid.places).div_(grid.sizes)

    def _grid(self) -> _Grid:
        x = self._read()
        index = positions(self._open.read(self._device))
        exponents = from_bytes(self._exponents, torch.int8, self._device) - self._added_bits
        sizes = _powers_of_two(exponents).index_select(0, index // _BLOCK)
        scaled = x.index_select(0, index).div_(sizes)  # exact, since the sizes are powers of two
        return _Grid(x, index, sizes, scaled, scaled.floor())

    def _sample(self) -> Tensor:
        # An odd stride visits all columns.
        stride = max(2 * _BLOCK, self.bucket.numel // _SAMPLED_HINTS) | 1
        return torch.arange(0, self.bucket.numel, stride, device=self._device)

    def _subset(self, index: Tensor, is_chosen: Tensor) -> Bits:
        return Bits.of(is_chosen.new_zeros(self.bucket.numel).index_fill_(0, index[positions(is_chosen)], True))

    def _remaining_index(self, share: slice) -> Tensor:
        masks = (one.read(self._device) for one in (self._open, *self._unfinished))
        return positions(reduce(torch.logical_or, masks))[share]

    def _stack(self, rows: list[bytes], dtype: torch.dtype) -> Tensor:
        return torch.stack([from_bytes(row, dtype, self._device) for row in rows])


class _Grid(NamedTuple):
    """A bucket's values x, and for its open elements: their places in x, their cell size, x / size, and its floor."""

    x: Tensor
    places: Tensor
    sizes: Tensor
    scaled: Tensor
    cells: Tensor


def _distances(grid: _Grid, hint: Tensor) -> tuple[Tensor, Tensor]:
    """Return how far the center of each cell is from the hint, and which elements are better sent exactly."""
    distances = (grid.cells - hint).add_(0.5)
    return distances, ~((distances.abs() < _FARTHEST) & (grid.cells.abs() < _LARGEST))


def _typical_size(blocks: Tensor) -> Tensor:
    """Return the mean magnitude of each block's nonzeros, of which a few huge ones hardly change it."""
    sizes = blocks.abs()
    is_nonzero = sizes.sign()
    counts = is_nonzero.sum(1, keepdim=True).clamp_(min=1)
    geometric_means = (sizes.clamp(min=2.0**-126).log2_().mul_(is_nonzero).sum(1, keepdim=True) / counts).exp2_()
    return sizes.clamp_(max=8 * geometric_means).sum(1) / counts[:, 0]


def _powers_of_two(exponents: Tensor) -> Tensor:
    """Build float32 powers of two from their bits, so that all devices compute the same."""
    return ((exponents.int() + 127) << 23).view(torch.float32)


def _blocks(values: Tensor) -> Tensor:
    padding = -len(values) % _BLOCK
    return (pad(values, (0, padding)) if padding else values).view(-1, _BLOCK)


def _per_element(of_blocks: Tensor, length: int) -> Tensor:
    return of_blocks[:, None].expand(-1, _BLOCK).reshape(-1)[:length]


def _hashes(values: Tensor) -> Tensor:
    """Return a quick int64 hash of each block. On CPUs, `lossless.checksums` would make one call per block."""
    words = _blocks(values).view(torch.int64)
    factors = (2 * torch.arange(words.shape[1], device=words.device) + 1) * 0x2545F4914F6CDD1D
    mixed = (words >> 32).add_(words).mul_(factors)
    return mixed.bitwise_xor_(mixed >> 29).mul_(factors).sum(1)


def _checksums(cells: Tensor) -> Tensor:
    return (_hashes(cells) >> 32).int()
