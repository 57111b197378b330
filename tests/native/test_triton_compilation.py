"""The Triton kernels compile for NVIDIA GPUs, in one variant each, so that training runs what the self-tests checked.

Triton's own cache (`~/.triton` or `TRITON_CACHE_DIR`) keeps the results between runs. Its key covers the source of a
kernel and of the functions that it calls, the specialization, the target and the compiler.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from decent_opt.compression.hadamard import BITS
from tests.helpers.combinations import quick

pytest.importorskip("triton")
pytestmark = pytest.mark.timeout(1800)  # The first test of an architecture compiles all kernels.
HADAMARD = [f"{dtype}:{bits}" for dtype in ("float32", "bfloat16", "float16") for bits in BITS]
DEFAULT_HADAMARD = "bfloat16:4"
PASSES = [f"passes:{dtype}" for dtype in ("float32", "bfloat16", "float16")]
DEFAULT_PASSES = "passes:float32"
COMPRESSORS = {
    "sign": "signs pack add correct",
    "int": "uniform measure encode add encode add encode add",  # one variant per code width
}
Variants = dict[str, list[dict[str, Any]]]


@pytest.fixture(scope="module", params=[pytest.param("80", marks=pytest.mark.long), "90"])
def architecture(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="module")
def compiled(architecture: str) -> Variants:
    return compile_cases(architecture, [*COMPRESSORS, "lossless", "public_copy", DEFAULT_HADAMARD, DEFAULT_PASSES])


def compile_cases(architecture: str, cases: list[str]) -> Variants:
    """Compile in a new process, since this one may have imported Triton in its interpreter mode."""
    command = [sys.executable, "-m", "tests.native.compile_triton", architecture, *cases]
    env = os.environ | {"TRITON_INTERPRET": "0"}
    done = subprocess.run(command, env=env, cwd=Path(__file__).parents[2], capture_output=True, text=True, timeout=1700)
    assert done.returncode == 0, done.stderr[-2000:]
    variants = [json.loads(line) for line in done.stdout.splitlines()]
    return {case: [variant for variant in variants if variant["case"] == case] for case in cases}


@pytest.mark.parametrize("case", COMPRESSORS)
def test_compressor_kernels_compile(compiled: Variants, case: str) -> None:
    assert [variant["kernel"] for variant in compiled[case]] == COMPRESSORS[case].split()
    assert max(variant["spilled_bytes"] for variant in compiled[case]) <= 64  # a few scalars, but no tensor


def test_lossless_kernels_compile(compiled: Variants) -> None:
    variants = compiled["lossless"]
    assert len(variants) == len({variant["kernel"] for variant in variants}) == 6
    assert max(variant["spilled_bytes"] for variant in variants) <= 32  # a few scalars, but no tensor


def test_public_copy_kernels_compile_without_fused_arithmetic(compiled: Variants) -> None:
    variants = compiled["public_copy"]
    assert [variant["kernel"] for variant in variants] == ["decide", "publish"]
    assert not any(variant["inexact_instructions"] for variant in variants)
    assert max(variant["spilled_bytes"] for variant in variants) <= 32  # a few scalars, but no tensor


@pytest.mark.parametrize("case", quick([DEFAULT_HADAMARD], HADAMARD))
def test_hadamard_kernels_compile(compiled: Variants, architecture: str, case: str) -> None:
    variants = compiled.get(case) or compile_cases(architecture, [case])[case]
    scales, codes, decoder, _ = variants
    assert [variant["kernel"] for variant in variants] == ["write_scales", "quantize", "decode_mean", "mean_in_order"]
    assert decoder["inexact_instructions"] == 0
    assert scales["vector_accesses"] > 0
    if case.startswith("float32"):  # Four elements, which bfloat16 loads as a pair of words, are a whole vector.
        assert codes["vector_accesses"] > compiled[DEFAULT_HADAMARD][1]["vector_accesses"]
    else:
        assert codes["paired_accesses"] > 0
    assert decoder["vector_accesses"] > 0
    assert max(variant["spilled_bytes"] for variant in variants) <= 32  # a few scalars, but no tensor


@pytest.mark.parametrize("case", quick([DEFAULT_PASSES], PASSES))
def test_the_passes_of_sparse_compile(compiled: Variants, architecture: str, case: str) -> None:
    variants = compiled.get(case) or compile_cases(architecture, [case])[case]
    names = [variant["kernel"] for variant in variants]
    assert names == ["sketch", "left_factor", "project", "deliver", "move_slices"]
    assert all(variant["paired_accesses"] > 0 for variant in variants if variant["kernel"] != "left_factor")
    assert max(variant["spilled_bytes"] for variant in variants) <= 32  # a few scalars, but no tensor
