"""The emulated GPU's stand-ins behave like the real launchers, and its checker sees what Triton kernels access."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from emulated_gpu.checks import counted, take_findings
from torch import Tensor

from decent_opt.compression.hadamard import BITS, MessageLayout
from decent_opt.compression.hadamard_reference import LEVELS
from decent_opt.compression.tiles import Matrix, tiles_of
from decent_opt.native import gpu, hadamard_gpu, lossless_gpu
from tests.gpu.real_kernels import DEVICE, launched
from tests.helpers.combinations import each_once
from tests.helpers.weights import same_bytes, stepped

pytestmark = pytest.mark.emulated


def compare(
    module: Any, name: str, *arguments: Any, max_different: float = 0.0, counts_launches: bool = False
) -> list[Any]:
    """Compare a launcher with its stand-in, and return the real one's arguments after the call, and its result."""

    def call() -> tuple[list[Any], tuple[int, int]]:
        copies = [value.clone() if isinstance(value, Tensor) else value for value in arguments]
        with counted() as counts:
            result = getattr(module, name)(*copies)
        return [*copies, result], (counts.syncs.total(), counts.launches * counts_launches)

    call()  # It uploads the tables.
    found, work = call()
    with launched() as variants:
        expected, expected_work = call()
    assert variants and work == expected_work
    for ours, real in zip(found, expected, strict=True):
        if isinstance(real, Tensor):
            assert (ours.shape, ours.dtype, ours.device) == (real.shape, real.dtype, real.device)
            different = ours.flatten().view(torch.uint8) != real.flatten().view(torch.uint8)
            assert different.float().mean() <= max_different
    versions = [[getattr(value, "_version", None) for value in values[:-1]] for values in (found, expected)]
    assert versions[0] == versions[1]
    return expected


@pytest.mark.parametrize(("bits", "dtype"), each_once(BITS, hadamard_gpu.DTYPES), ids=str)
def test_hadamard_stand_ins_match_the_kernels(bits: int, dtype: torch.dtype) -> None:
    matrices = [Matrix(0, 6, 256), Matrix(1540, 9, 40), Matrix(1900, 1, 5)]  # with a gap
    layout = MessageLayout([tile for matrix in matrices for tile in tiles_of(matrix)], bits, dtype)
    values = gpu.random(3, 1910, DEVICE).to(dtype)
    message = values.new_zeros(layout.nbytes, dtype=torch.uint8)
    quantizer = layout.table(DEVICE), LEVELS[bits]
    # The kernel's transform in float16 moves a few elements to a neighboring level, as against the reference.
    message = compare(hadamard_gpu, "encode", values[0], *quantizer, message, 1, max_different=0.02)[3]
    compare(hadamard_gpu, "decode_mean", message.repeat(2, 1), *quantizer, values[1])
    compare(hadamard_gpu, "mean_in_order_", values[0], values[1:], 1)


@pytest.mark.parametrize("is_half", [True, False])
def test_lossless_stand_ins_match_the_kernels(is_half: bool) -> None:
    new, old = (tensor.to(DEVICE).view(torch.uint8) for tensor in stepped(5000))
    news, olds = (list(tensor.split([9000, 6, 994])) for tensor in (new, old))
    compare(lossless_gpu, "checksums", [new], counts_launches=True)
    compare(lossless_gpu, "checksums", news, counts_launches=True)
    totals = torch.tensor([5, 0, 0, 0], device=DEVICE)
    for room in (9008, 10100):
        compare(
            lossless_gpu, "append_bodies", news, olds, is_half, totals, 1, new.new_zeros(room), counts_launches=True
        )
    body = compare(lossless_gpu, "encode", new, old, is_half, counts_launches=True)[-1]
    assert same_bytes(compare(lossless_gpu, "decode_", body, old, is_half, counts_launches=True)[1], new)


def store_through_a_table(x: Tensor, side: torch.cuda.Stream, is_correct: bool) -> None:
    with torch.cuda.stream(side):
        gpu.correct_([x[0]], [], [x[1]], 1, [x[2]], 1, 1)
    x[1 if is_correct else 0].sum()


def load_after_free(x: Tensor, side: torch.cuda.Stream, is_correct: bool) -> None:
    z = x.sum(0)
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        gpu.correct_([x[0]], [], [z], 1, [x[2]], 1, 1)
    if is_correct:
        z.record_stream(side)
    del z
    x[3:].sum(0)  # Its result can take the freed memory.


@pytest.mark.parametrize("is_correct", [True, False])
@pytest.mark.parametrize("program", [store_through_a_table, load_after_free])
def test_only_the_faulty_use_of_a_kernel_is_reported(program: Callable[..., None], is_correct: bool) -> None:
    x = torch.zeros(4, 4, device=DEVICE)
    torch.cuda.synchronize()
    with launched():
        program(x, torch.cuda.Stream(), is_correct)
    torch.cuda.synchronize()
    findings = take_findings()
    assert bool(findings) != is_correct
    assert all("triton correct" in finding for finding in findings)
