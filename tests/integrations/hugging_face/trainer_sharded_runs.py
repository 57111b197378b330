"""Sharded training runs that several test modules share."""

from __future__ import annotations

import torch
from torch import Tensor


def are_equal(one: dict[str, Tensor], other: dict[str, Tensor]) -> bool:
    return one.keys() == other.keys() and all(torch.equal(one[name], other[name]) for name in one)
