"""The Triton kernels of the public copy are bit-identical to the torch code."""

from __future__ import annotations

from itertools import product
from unittest import mock

import pytest
import torch
from emulated_gpu.checks import counted

from decent_opt.compression import public_copy
from decent_opt.native import gpu
from tests.gpu.real_kernels import DEVICE, launched
from tests.gpu.real_kernels import real_kernels as real_kernels
from tests.helpers.segments import KINDS, assert_matches_torch, segments_of

QUICK = [(kind, 0.1, torch.float32) for kind in KINDS] + [("extremes", 1.0, dtype) for dtype in gpu.DTYPES]
OTHERS = [case for case in product(KINDS, (0.1, 1.0), gpu.DTYPES) if case not in QUICK]
CASES = [*QUICK, *(pytest.param(*case, marks=pytest.mark.long) for case in OTHERS)]


@pytest.mark.parametrize(("kind", "share", "dtype"), CASES, ids=str)
def test_the_kernels_match_torch(kind: str, share: float, dtype: torch.dtype) -> None:
    assert_matches_torch(public_copy._publish_in_triton_, kind, share, dtype, DEVICE)


def test_the_self_test_accepts_only_correct_kernels() -> None:
    assert public_copy._self_test(DEVICE)
    with mock.patch.object(public_copy, "_publish_in_triton_"):
        assert not public_copy._self_test(DEVICE)


def test_all_arguments_share_one_variant_of_each_kernel() -> None:
    with launched(run=False) as variants:
        for dtype, count, look_ahead in zip(gpu.DTYPES, (1, 3, 16), (0, 1, 4.9), strict=True):
            segments, before = segments_of("sizes", dtype, DEVICE)
            public_copy._publish_in_triton_(segments[:1] * count, before[1 : 1 + count], look_ahead, 0.1)
    assert len(variants) == 2


@pytest.mark.emulated
def test_a_call_is_one_upload_and_two_kernels_and_not_even_the_fallback_waits() -> None:
    segments, before = segments_of("edits", torch.float32, DEVICE)
    with counted() as fused:
        public_copy.publish_(segments, before, 4.9, 0.1)
    with counted() as fallback:
        public_copy.publish_in_torch_(segments, before, 4.9, 0.1)
    assert fused.launches == 3
    assert not fused.syncs and not fallback.syncs
