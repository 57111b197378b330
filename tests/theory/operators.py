"""Compression operators for the reference implementation of CPD-SGDM."""

from __future__ import annotations

import math

import numpy as np
import torch
from torch import Tensor


def sign(worker: int, x: Tensor, round: int) -> Tensor:
    return x.abs().mean() * x.sign()


def top(share: float):
    def operator(worker: int, x: Tensor, round: int) -> Tensor:
        chosen = x.abs().topk(round_up(share * len(x))).indices
        return torch.zeros_like(x).index_copy_(0, chosen, x[chosen])

    return operator


def blocks(worker: int, x: Tensor, round: int) -> Tensor:
    """An eighth of the blocks of 8."""
    count = len(x) // 8
    chosen = np.random.default_rng((worker, round)).permutation(count)[: round_up(count / 8)]
    kept = torch.zeros_like(x)
    kept.view(count, 8)[chosen] = x.view(count, 8)[chosen]
    return kept


def round_up(number: float) -> int:
    return math.ceil(number - 1e-9)


OPERATORS = {"sign": sign, "top 10 %": top(0.1), "top 1 %": top(0.01), "blocks 1/8": blocks}
