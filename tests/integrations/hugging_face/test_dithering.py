"""Dithered master weights round to the saved ones, and fill their rounding intervals evenly."""

from __future__ import annotations

import pytest
import torch

from decent_opt.integrations._internal.hugging_face.recovery_copy import dither_


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_every_value_keeps_its_rounding(dtype):
    saved = torch.arange(-(2**15), 2**15, dtype=torch.int16).view(dtype).repeat(8)
    master = saved.float()
    state = torch.get_rng_state()
    dither_(master, dtype, torch.Generator().manual_seed(0))
    torch.testing.assert_close(master.to(dtype), saved, rtol=0, atol=0, equal_nan=True)
    assert not master[saved == 0].any()
    assert torch.equal(torch.get_rng_state(), state)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_a_small_update_changes_its_share_of_the_weights(dtype):
    master = torch.full((100_000,), 1.5)
    dither_(master, dtype, torch.Generator().manual_seed(0))
    moved = (master + 0.1 * torch.finfo(dtype).eps).to(dtype) != 1.5
    assert moved.float().mean() == pytest.approx(0.1, abs=0.005)  # five standard deviations
