"""The Triton kernels of the fused compressors match the same steps in torch."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor

from decent_opt.compression import PHILOX, Int2, Int4, Int8, Key, Layout, Sign, chunks, fused, philox, row_of
from decent_opt.compression.fused import Kernels
from decent_opt.local_steps.cpd import fused_ops
from decent_opt.local_steps.cpd.fused_ops import TritonOps, TritonSignOps, moves_, values_of
from decent_opt.local_steps.messages.message import HEADER_BYTES, is_empty, payload, stamp
from decent_opt.native import gpu
from decent_opt.replica.bucket import Bucket
from tests.gpu.real_kernels import DEVICE
from tests.gpu.real_kernels import real_kernels as real_kernels
from tests.helpers.combinations import quick

KEY = Key(1, 2, 3, 4, PHILOX)
# A matrix of several segments with rows of its own, tiny tensors that share chunks, lengths that are no multiple of 8.
SHAPES: list[tuple[int, ...]] = [(7, 1001), (35, 129), (3,), (), (1,), (5000,), (2, 2), (17,)]
TINY: list[tuple[int, ...]] = [(n % 7 + 1,) for n in range(100)]


@pytest.fixture(autouse=True)
def short_segments(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Vectors of many segments would take the interpreter long."""
    cached = (chunks.stretches, chunks.pieces, fused._segments, fused._kernels)
    monkeypatch.setattr(chunks, "SEGMENT", 4096)
    for function in cached:
        function.cache_clear()
    yield
    for function in cached:
        function.cache_clear()


class Part:
    """Pieces of x, copies and corrections, a message, and the same as one vector each."""

    def __init__(self, compressor: Any, shapes: list[tuple[int, ...]], special: float = 0.5) -> None:
        self.compressor, self.layout = compressor, Layout.join((math.prod(s), row_of(s)) for s in shapes)
        generator = torch.Generator().manual_seed(0)
        flat = [torch.randn(self.layout.numel, generator=generator) for _ in range(3)]
        flat[1][100:260] = flat[0][100:260]  # chunks that are zero, where they are short
        flat[0][self.layout.numel // 2] = special
        self.x, self.copy, self.correction = (tensor.to(DEVICE) for tensor in flat)
        # Each piece has memory of its own, as parameters have.
        self.pieces = [
            [p.clone() for p in t.split([math.prod(s) for s in shapes])] for t in (self.x, self.copy, self.correction)
        ]
        nbytes = HEADER_BYTES + compressor.nbytes(self.layout, torch.float32)
        self.message = torch.full((nbytes,), 0xA5, dtype=torch.uint8, device=DEVICE)
        stamp(self.message, 0, 0)

    def ops(self) -> Any:
        kind = TritonSignOps if isinstance(self.compressor, Sign) else TritonOps
        return kind(self.compressor, self.layout, Kernels(self.compressor, self.layout, DEVICE))

    def send(self, gamma: float) -> Tensor:
        x, copies, corrections = self.pieces
        return self.ops().encode(x, corrections, gamma, copies, self.message, KEY)

    def receive(self, weights: list[float]) -> Tensor:
        return self.ops().accumulate(self.pieces[2], [self.message] * len(weights), weights)

    def decoded(self, message: Tensor, weight: float) -> Tensor:
        total = torch.zeros_like(self.x)
        self.compressor.decode_add_(total, self.layout, message, weight * self.compressor.damping(self.layout), KEY)
        return total


CASES = [(Sign(512), SHAPES), (Sign(60), TINY), (Int8(), SHAPES), (Int8(33), TINY), (Int4(50), TINY), (Int2(64), TINY)]


@pytest.mark.parametrize(
    ("compressor", "shapes"),
    quick([CASES[1], CASES[4]], CASES),
    ids=lambda case: getattr(case, "spec", "") or f"{len(case)} tensors",
)
def test_a_round_is_the_same_as_in_torch(compressor: Any, shapes: list[tuple[int, ...]]) -> None:
    part = Part(compressor, shapes)
    norms = part.send(0.0)
    difference = part.x - part.copy
    assert torch.allclose(norms, torch.stack([difference.square().sum(), part.x.square().sum()]), rtol=1e-5)
    expected = torch.empty_like(payload(part.message))
    compressor.encode_in_torch(difference, part.layout, expected, KEY)
    scales = 4 * chunks.count(part.layout, compressor.chunk)
    ours, theirs = (body[:scales].view(torch.float32) for body in (payload(part.message), expected))
    assert torch.allclose(ours, theirs, rtol=1e-6)
    # Next to a level, and only there, rounding decides.
    different = payload(part.message)[scales:] != expected[scales:]
    assert int(different.sum()) <= (0 if isinstance(compressor, Sign) else 2 + len(different) // 10_000)
    x, copies, corrections = (torch.cat(pieces) for pieces in part.pieces)
    assert torch.equal(x, part.x) and torch.equal(corrections, part.correction)
    assert torch.allclose(copies, part.copy + part.decoded(payload(part.message), 1.0), atol=1e-6)
    norm = part.receive([-0.5, 0.25, 0.75, 0.5])
    corrections = torch.cat(part.pieces[2])
    assert torch.allclose(corrections, part.correction + part.decoded(payload(part.message), 1.0), atol=1e-6)
    assert float(norm) == pytest.approx(float(corrections.norm()), rel=1e-5)


@pytest.mark.parametrize("compressor", [Sign(512), Int4(50)], ids=lambda compressor: compressor.name)
def test_compressors_use_kernels(compressor: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    part = Part(compressor, SHAPES[3:])
    ours, reference = (torch.empty_like(payload(part.message)) for _ in range(2))
    compressor.encode_in_torch(part.x, part.layout, reference, KEY)
    expected = part.x.clone()
    compressor.decode_add_in_torch_(expected, part.layout, reference, -0.5)
    monkeypatch.setattr(gpu, "usable", lambda device, alike: True)
    compressor.encode(part.x, part.layout, ours, KEY)
    compressor.decode_add_(part.x, part.layout, ours, -0.5, KEY)
    assert torch.allclose(part.x, expected, atol=1e-6)


@pytest.mark.parametrize(
    ("dtype", "shapes"), quick([(torch.bfloat16, 0)], itertools.product(gpu.DTYPES, range(2))), ids=str
)
def test_signs_are_encoded_and_applied_across_segments_and_pieces(dtype: torch.dtype, shapes: int) -> None:
    part = Part(Sign(500), [SHAPES[1:], TINY][shapes])
    part.x[::3] = 0
    _, copies, _ = part.pieces
    bucket = Bucket(dtype, DEVICE, [torch.empty_like(copy, dtype=dtype) for copy in copies], numel=len(part.x))
    bucket.remainders = [] if dtype == torch.float32 else [torch.empty_like(copy) for copy in copies]
    bucket.write(part.x)
    ops = TritonSignOps(part.compressor, part.layout, Kernels(part.compressor, part.layout, DEVICE), bucket.remainders)

    ops.encode(bucket.pieces, [], 0.0, [copy.clone() for copy in copies], part.message, KEY)
    expected = torch.empty_like(payload(part.message))
    part.compressor.encode_in_torch(part.x - part.copy, part.layout, expected, KEY)
    scales = 4 * chunks.count(part.layout, part.compressor.chunk)
    assert torch.equal(payload(part.message)[scales:], expected[scales:])

    terms = [torch.zeros_like(copy) for copy in copies]
    ops.accumulate(terms, [part.message] * 2, [1.0, -0.5])
    ops.mix(bucket.pieces, terms, 1.0, copies, self_weight=5 / 6)
    z = part.decoded(expected, 0.5)
    moves = part.x.clone()
    for pieces in zip(bucket.split(moves), copies, bucket.split(z), strict=True):
        moves_(*pieces, self_weight=5 / 6)
    assert 0.1 < 1 - moves[::3].mean() < 0.9  # some zeros stay, and some follow
    values = values_of(bucket)
    torch.testing.assert_close(values, part.x + z * moves, rtol=0, atol=1e-6)
    assert torch.equal(torch.cat(bucket.pieces), values.to(dtype))
    assert torch.equal(torch.cat(copies), part.copy)


def test_fused_parameter_mixing() -> None:
    part = Part(Int8(), SHAPES)
    part.send(0.5)
    assert torch.allclose(torch.cat(part.pieces[0]), part.x + 0.5 * part.correction, atol=1e-6)


@pytest.mark.parametrize("compressor", [Sign(), Int8()], ids=lambda compressor: compressor.name)
@pytest.mark.parametrize("special", [math.nan, math.inf])
def test_nonfinite_values_are_not_sent(compressor: Any, special: float) -> None:
    part = Part(compressor, TINY, special)
    assert not part.send(0.0)[0].isfinite()
    assert torch.equal(torch.cat(part.pieces[1]), part.copy)
    assert is_empty(part.message.cpu())
    part.receive([1.0])
    assert torch.equal(torch.cat(part.pieces[2]), part.correction)


def test_the_self_test_of_the_sign_kernels_passes() -> None:
    assert fused_ops._alike(DEVICE)


@pytest.mark.long
@pytest.mark.parametrize("method", ["mix", "accumulate"])
def test_no_op_sign_kernel_is_detected(method: str) -> None:
    with mock.patch.object(TritonSignOps, method):
        assert not fused_ops._alike(DEVICE)


def test_random_numbers_are_device_independent() -> None:
    assert philox._alike(DEVICE)


@pytest.mark.long
def test_a_kernel_that_fails_is_not_used() -> None:
    with mock.patch.object(Int8, "slope", 100.0):
        assert not Int8._alike(DEVICE)
    assert all(compressor._alike(DEVICE) for compressor in (Sign, Int8, Int4, Int2))
