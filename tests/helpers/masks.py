"""The patterns of zeros that scripts impose on gradients."""

from __future__ import annotations

import torch
from torch import Tensor

MASKS = ("2:4", "50%", "5%", "1%", "99%", "triangular", "diagonal", "one element", "few rows")


def zeros_of(name: str, rows: int, columns: int) -> Tensor:
    """Return which elements of a matrix are masked. Percentages are the share of zeros."""
    random = torch.rand(rows, columns, generator=torch.Generator().manual_seed(0))
    row = torch.arange(rows)[:, None]
    column = torch.arange(columns)
    if name.endswith("%"):
        return random < float(name[:-1]) / 100
    return {
        "2:4": (random.view(rows, -1, 4).argsort(2) < 2).flatten(1),
        "triangular": column > row,
        "diagonal": column == row,
        "one element": (row == rows - 1) & (column == columns - 1),
        "few rows": (row % 16 > 0) | (column == row),
    }[name]
