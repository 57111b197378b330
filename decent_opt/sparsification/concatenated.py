"""Send the blocks of several vectors in one message, while each vector keeps its own sampler."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from decent_opt.compression.blocks import Blocks
from decent_opt.sparsification.sampler import BlockSampler


@dataclass(frozen=True)
class ConcatenatedSampler(BlockSampler):
    """Samples from concatenated vectors. `chosen` lists the block indices within each vector, one after another."""

    parts: Sequence[BlockSampler] = ()

    @classmethod
    def of(cls, parts: Sequence[BlockSampler], sizes: list[int]) -> ConcatenatedSampler:
        """Join the samplers of vectors with these numbers of elements."""
        return cls(_ConcatenatedBlocks(parts, sizes), sum(part.kept for part in parts), parts=parts)

    def chosen(self, step: int, rank: int) -> Tensor:
        return torch.cat([part.chosen(step, rank) for part in self.parts])


class _ConcatenatedBlocks(Blocks):
    def __init__(self, parts: Sequence[BlockSampler], sizes: list[int]) -> None:
        self.count = sum(part.blocks.count for part in parts)
        self._blocks = [part.blocks for part in parts]
        self._kept = [part.kept for part in parts]
        self._sizes = sizes

    def room(self, chosen: Tensor) -> int:
        return sum(self._rooms(chosen))

    def pack(self, x: Tensor, chosen: Tensor, out: Tensor) -> None:
        for blocks, vector, indices, packed in self._split(x, chosen, out):
            blocks.pack(vector, indices, packed)

    def add_(self, acc: Tensor, chosen: Tensor, values: Tensor, weight: float = 1.0) -> None:
        for blocks, vector, indices, packed in self._split(acc, chosen, values):
            blocks.add_(vector, indices, packed, weight)

    def _rooms(self, chosen: Tensor) -> list[int]:
        return [blocks.room(own) for blocks, own in zip(self._blocks, chosen.split(self._kept), strict=True)]

    def _split(self, x: Tensor, chosen: Tensor, message: Tensor) -> Iterator[tuple[Blocks, Tensor, Tensor, Tensor]]:
        packed = message.split(self._rooms(chosen))
        return zip(self._blocks, x.split(self._sizes), chosen.split(self._kept), packed, strict=True)
