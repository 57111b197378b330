"""The C kernels of `sparse` for replicas match the torch code, and bit for bit where replicas depend on it."""

from __future__ import annotations

import pytest

from decent_opt.native import cpu, passes_cpu
from tests.native.passes_cases import CPU, check_passes, check_slices

pytestmark = pytest.mark.skipif(not cpu.available(), reason="needs the C kernels")


@pytest.mark.parametrize("dtype", passes_cpu.DTYPES, ids=str)
@pytest.mark.parametrize("loss_scale", [1.0, 3000.0])
def test_the_passes_match_the_reference(dtype, loss_scale):
    check_passes(passes_cpu, CPU, dtype, loss_scale)


def test_slices_are_taken_and_added_bit_for_bit():
    check_slices(passes_cpu, CPU)
