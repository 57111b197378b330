"""The C kernel of the public copy is bit-identical to the torch code."""

from __future__ import annotations

from unittest import mock

import pytest
import torch

from decent_opt.compression import public_copy
from decent_opt.errors import DecentError
from decent_opt.native import cpu
from tests.helpers.segments import KINDS, assert_matches_torch, segments_of

pytestmark = pytest.mark.skipif(not cpu.available(), reason="needs the C kernels")
CPU = torch.device("cpu")


@pytest.mark.parametrize("share", [1e-6, 0.1, 0.9999, 1.0])
@pytest.mark.parametrize("kind", KINDS)
def test_the_kernel_matches_torch(kind: str, share: float) -> None:
    with mock.patch.object(public_copy, "publish_in_torch_", side_effect=AssertionError):
        assert_matches_torch(public_copy.publish_, kind, share, torch.float32, CPU)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float64], ids=str)
def test_other_dtypes_use_torch(dtype: torch.dtype) -> None:
    assert_matches_torch(public_copy.publish_, "sizes", 0.1, dtype, CPU)


def test_a_resized_parameter_never_reaches_a_kernel() -> None:
    segments, before = segments_of("sizes", torch.float32, CPU)
    segments[1] = segments[1]._replace(residual=segments[1].residual[:10])
    with pytest.raises(DecentError, match="got 63 elements after 10"):
        public_copy.publish_(segments, before, 4.9, 0.1)
