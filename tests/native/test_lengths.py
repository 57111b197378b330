"""Tensor sizes are validated before they reach the native kernels."""

from __future__ import annotations

import pytest
import torch

from decent_opt import ConfigError, DecentError
from decent_opt.compression import make_compressor
from decent_opt.local_steps.cpd.bucket import Mixable, cut
from decent_opt.native import cpu

x, short = torch.ones(100), torch.ones(60)


@pytest.mark.skipif(not cpu.available(), reason="no compiled code on this machine")
def test_vector_that_is_too_short_is_rejected() -> None:
    with pytest.raises(DecentError, match=r"lengths of its parameters, \[100\], got \[60\]"):
        cpu.mix_([x], [short], 0.5, [x], 3.0, 2.0)
    scales, bits, stretches = torch.empty(1), torch.empty(13, dtype=torch.uint8), torch.tensor([[1, 1, 100]])
    with pytest.raises(DecentError, match=r"lengths of its parameters, \[100\], got \[60\]"):
        cpu.signs_encode(stretches, [x], [short], scales, bits)


@pytest.mark.skipif(not cpu.available(), reason="no compiled code on this machine")
def test_memory_that_was_freed_is_rejected() -> None:
    freed = torch.ones(100)
    freed.untyped_storage().resize_(0)
    with pytest.raises(DecentError, match="during a round, but the storage of one was freed"):
        cpu.mix_([freed], [x], 0.5, [x], 3.0, 2.0)


@pytest.mark.parametrize("pull", [short, x.double(), x.view(10, 10)])
def test_state_of_another_parameter_is_not_cut(pull: torch.Tensor) -> None:
    with pytest.raises(ConfigError, match="pull of a parameter of shape"):
        cut([Mixable(x, x.clone(), pull, make_compressor("sign"))], 1000)
