"""Sampling of the k of m blocks that a worker sends.

The choice is a pure function of (seed, step, rank), so no indices are sent.

    P(block in U_i) = k / m  for every block,     k = max(1, round(tau m)),     E (m/k) (v)_{U_i} = v

The result of "99% of Distributed Optimization is a Waste of Time" (arXiv 1901.09437) requires the workers to sample
independently. With tau = 1/n, the number of iterations then grows by a factor of at most 2 - 1/n, whereas a mask shared
by all workers costs a factor of n. Disjoint parts of one permutation (PermK, Szlendak, Tyurin and Richtarik 2022) do
even better if the workers' vectors are similar, because together they cover the whole mean.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, get_args

import torch
from torch import Tensor

from decent_opt.compression.base import Key
from decent_opt.compression.blocks import Blocks, EvenBlocks, UnevenBlocks, draw, kept_of
from decent_opt.errors import ConfigError

Masks = Literal["independent", "permutation", "shared"]
_COMMON = -1  # the rank used in the random key of draws that all workers share


@dataclass(frozen=True)
class BlockSampler:
    """Samples the blocks of one vector that each worker sends.

    Attributes:
        blocks: The partition of the vector into m blocks.
        kept: The number of blocks k that a worker sends.
        masks: With "independent", each worker samples on its own. With "permutation", the workers split one permutation
            into parts of k blocks, which are disjoint if n k <= m. With "shared", all workers use the same blocks.
        seed: The seed of the run.
        tensor: An index that distinguishes the vectors of one step.
    """

    blocks: Blocks
    kept: int
    masks: Masks = "independent"
    seed: int = 0
    tensor: int = 0

    @classmethod
    def over(
        cls,
        numel: int,
        tau: float,
        *,
        block: int | Sequence[int] = 1024,
        masks: Masks = "independent",
        seed: int = 0,
        tensor: int = 0,
    ) -> BlockSampler:
        """Create a sampler that selects the fraction `tau` of a vector's blocks.

        Args:
            numel: The number of elements of the vector.
            tau: The fraction of the blocks that a worker sends, in (0, 1].
            block: The number of elements per block, which is reduced until there are at least 4 / tau blocks, or the
                lengths of all blocks in order.
            masks, seed, tensor: See the class attributes.

        Raises:
            ConfigError: If an option is invalid or the block lengths do not add up to `numel`.
        """
        check_tau(tau)
        check_masks(masks)
        check_block(block)
        blocks: Blocks
        if isinstance(block, int):
            blocks = EvenBlocks.at_least(math.ceil(4 / tau), numel, block)
        else:
            if sum(block) != numel:
                raise ConfigError(f"block lengths must add up to {numel} elements, got a sum of {sum(block)}")
            blocks = UnevenBlocks(tuple(block))
        return cls(blocks, kept_of(blocks.count, tau), masks, seed, tensor)

    @property
    def scale(self) -> float:
        """The factor m / k, which makes the sparsified vector unbiased."""
        return self.blocks.count / self.kept if self.kept else 1.0

    def chosen(self, step: int, rank: int) -> Tensor:
        """Return the blocks that a rank sends in a step, as sorted int64 indices of shape (k,) on the CPU."""
        m, k = self.blocks.count, self.kept
        if self.masks == "independent":
            return draw(Key(self.seed, step, rank, self.tensor), m, k)
        key = Key(self.seed, step, _COMMON, self.tensor)
        if self.masks == "shared":
            return draw(key, m, k)
        order = torch.randperm(m, generator=key.generator())
        return order[(rank * k + torch.arange(k)) % max(1, m)].sort().values

    def max_message_numel(self, step: int, workers: int) -> int:
        """Return the number of elements in the largest message that any worker sends in a step."""
        if isinstance(self.blocks, EvenBlocks):
            return self.kept * self.blocks.length
        return max(self.blocks.room(self.chosen(step, rank)) for rank in range(workers))


def check_tau(tau: float) -> None:
    """Raise `ConfigError` unless 0 < tau <= 1."""
    if isinstance(tau, bool) or not isinstance(tau, (int, float)) or not 0 < tau <= 1:
        raise ConfigError(f"tau must be a number in (0, 1], got {tau!r}")


def check_masks(masks: str) -> None:
    """Raise `ConfigError` if `masks` is not a known sampling scheme."""
    if masks not in get_args(Masks):
        raise ConfigError(f"masks must be one of {', '.join(get_args(Masks))}, got {masks!r}")


def check_block(block: int | Sequence[int]) -> None:
    """Raise `ConfigError` unless `block` is a positive integer or a sequence of positive integers."""
    lengths = block if isinstance(block, Sequence) else [block]
    if any(isinstance(length, bool) or not isinstance(length, int) or length < 1 for length in lengths):
        raise ConfigError(f"block must be a positive integer or a sequence of positive integers, got {block!r}")
