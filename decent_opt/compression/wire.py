"""The layout of a message: sections of one dtype each, ordered by decreasing item size so that none needs padding."""

from __future__ import annotations

import torch
from torch import Tensor


def length(*sections: tuple[int, torch.dtype]) -> int:
    """Return the size in bytes of a message with these (count, dtype) sections."""
    return sum(count * dtype.itemsize for count, dtype in sections)


def cut(message: Tensor, *sections: tuple[int, torch.dtype]) -> list[Tensor]:
    """Return a view of the message for each (count, dtype) section, in the order of the arguments."""
    views: list[Tensor] = [message] * len(sections)
    begin = 0
    for i in sorted(range(len(sections)), key=lambda i: -sections[i][1].itemsize):
        count, dtype = sections[i]
        end = begin + count * dtype.itemsize
        views[i] = message[begin:end].view(dtype)
        begin = end
    return views
