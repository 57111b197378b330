"""Partition a flat vector into m contiguous blocks, pack some of them into a message, and add them at the receiver."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from functools import cached_property

import torch
from torch import Tensor

from decent_opt.compression.base import Key


def draw(key: Key, count: int, kept: int) -> Tensor:
    """Sample `kept` of `count` block indices uniformly without replacement, as a sorted int64 tensor on the CPU."""
    # Sampling on the CPU gives the same indices for all device types, and the host gets them without a synchronization.
    chosen = torch.zeros(count, dtype=torch.bool)
    chosen[torch.randperm(count, generator=key.generator())[:kept]] = True
    return chosen.nonzero().view(-1)


def kept_of(count: int, share: float) -> int:
    """Return the number of blocks to keep, k = max(1, round(share * m)), or 0 if there are no blocks."""
    return min(count, max(1, round(share * count)))


class Blocks(ABC):
    """A partition of a vector into blocks. `chosen` is always a sorted int64 tensor of block indices on the CPU."""

    count: int
    """The number of blocks, m."""

    @abstractmethod
    def room(self, chosen: Tensor) -> int:
        """Return the number of elements that the chosen blocks take in a message."""

    @abstractmethod
    def pack(self, x: Tensor, chosen: Tensor, out: Tensor) -> None:
        """Concatenate the chosen blocks of `x` into `out`, which has shape (room,), casting them to its dtype."""

    @abstractmethod
    def add_(self, acc: Tensor, chosen: Tensor, values: Tensor, weight: float = 1.0) -> None:
        """Add `weight` times the packed `values` to the chosen blocks of `acc`, which has shape (numel,)."""


@dataclass(frozen=True)
class EvenBlocks(Blocks):
    """Blocks of equal length. The last may be shorter, and is padded with zeros in a message.

    Attributes:
        numel: The number of elements in the vector.
        length: The number of elements per block.
    """

    numel: int
    length: int

    @classmethod
    def at_least(cls, count: int, numel: int, length: int) -> EvenBlocks:
        """Return blocks of `length` elements, shortened (down to 1 element) if needed to get `count` blocks."""
        return cls(numel, max(1, min(length, numel // count)))

    @property
    def count(self) -> int:  # type: ignore[override]
        return -(-self.numel // self.length)

    def room(self, chosen: Tensor) -> int:
        return len(chosen) * self.length

    def pack(self, x: Tensor, chosen: Tensor, out: Tensor) -> None:
        rows = out.view(-1, self.length)
        full, inner, last = self._split(x, chosen)
        if rows.dtype == x.dtype:
            torch.index_select(full, 0, inner, out=rows[: len(inner)])
        else:
            rows[: len(inner)].copy_(full.index_select(0, inner))
        if last is not None:
            rows[-1, : len(last)].copy_(last)
            rows[-1, len(last) :].zero_()

    def add_(self, acc: Tensor, chosen: Tensor, values: Tensor, weight: float = 1.0) -> None:
        rows = values.view(-1, self.length)
        full, inner, last = self._split(acc, chosen)
        full.index_add_(0, inner, rows[: len(inner)].to(acc.dtype), alpha=weight)
        if last is not None:
            last.add_(rows[-1, : len(last)], alpha=weight)

    def _split(self, x: Tensor, chosen: Tensor) -> tuple[Tensor, Tensor, Tensor | None]:
        """Return the full blocks as rows, the indices of the chosen ones, and the short last block if it is chosen."""
        full = self.numel // self.length
        end = full * self.length
        short = len(chosen) > 0 and int(chosen[-1]) >= full  # sorted: the short block is the last
        inner = chosen[:-1] if short else chosen
        return x[:end].view(full, self.length), inner.to(x.device, non_blocking=True), x[end:] if short else None


@dataclass(frozen=True)
class UnevenBlocks(Blocks):
    """Blocks of given lengths, such as one per tensor. For thousands of blocks, use `EvenBlocks`.

    Attributes:
        lengths: The number of elements in each block.
    """

    lengths: tuple[int, ...]

    @property
    def count(self) -> int:  # type: ignore[override]
        return len(self.lengths)

    @cached_property
    def _begins(self) -> tuple[int, ...]:
        begins = [0]
        for length in self.lengths:
            begins.append(begins[-1] + length)
        return tuple(begins)

    def room(self, chosen: Tensor) -> int:
        return sum(self.lengths[block] for block in chosen.tolist())

    def pack(self, x: Tensor, chosen: Tensor, out: Tensor) -> None:
        for block, values in self._pieces(chosen, out):
            values.copy_(x[self._begins[block] : self._begins[block + 1]])

    def add_(self, acc: Tensor, chosen: Tensor, values: Tensor, weight: float = 1.0) -> None:
        for block, piece in self._pieces(chosen, values):
            acc[self._begins[block] : self._begins[block + 1]].add_(piece, alpha=weight)

    def _pieces(self, chosen: Tensor, values: Tensor) -> list[tuple[int, Tensor]]:
        numbers = chosen.tolist()
        return list(zip(numbers, values.split([self.lengths[block] for block in numbers]), strict=True))
