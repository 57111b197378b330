"""Adam's momentum correction, and clipping by the mean gradient's norm, on the fake device."""

from __future__ import annotations

import pytest
import torch

from decent_opt.testing import run_ranks
from decent_opt.worker import clip_grad
from tests.gpu.adam_training import FIRST_STEPS, train
from tests.gpu.fake_training import path as path


@pytest.mark.long
@pytest.mark.parametrize("lr_there", [False, True])
@pytest.mark.parametrize("path", ["host"], indirect=True)
def test_correction_and_clipping_match_cpu_without_host_sync(
    path: str, lr_there: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(clip_grad, "FIRST_STEPS", FIRST_STEPS)
    alone, expected = (run_ranks(train, 2, "loopback", ("cpu", pull)) for pull in (0.0, 0.4))
    found = run_ranks(train, 2, "loopback", ("cuda", 0.4, lr_there))
    for (moments, share, stops), (same, same_share, _) in zip(found, expected, strict=True):
        assert not stops
        torch.testing.assert_close((moments, share), (same, same_share), rtol=0, atol=1e-4)
        assert share < 0.98
    assert (found[0][0] - alone[0][0]).norm() > 0.5 * alone[0][0].norm()  # clipping alone changes them by a tenth
