"""The configuration handshake before the first round."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
import torch
from torch import nn

from decent_opt import CPDSGDM
from decent_opt.compression import Sign
from decent_opt.testing import RankFailed, run_ranks


@dataclass(frozen=True)
class Own(Sign):
    """A field that is no option of a name."""

    strength: float = 1.0


def make(rank: int, same: bool) -> str:
    compressor = Own(strength=1.0 if same else 1.0 + rank)
    return CPDSGDM([nn.Parameter(torch.zeros(3))], lr=0.1, compressor=compressor).rounds.algorithm.codec


def test_compressors_that_differ_in_a_field_of_their_own() -> None:
    assert run_ranks(make, 2, "loopback", (True,), timeout=30) == [Sign().spec] * 2
    expected = r"compressor must be .*, got sign:\S+ strength=1\.0 on rank 0 and .* strength=2\.0 on rank 1"
    with pytest.raises(RankFailed, match=expected):
        run_ranks(make, 2, "loopback", (False,), timeout=30)
