"""Messages that carry a compressed difference Q(x - xhat) between parameters and their public copy.

`DeltaCodec` does the arithmetic on one bucket, with a fused kernel where there is one (`fused_ops.py`) and in torch
otherwise.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from decent_opt.communication.host_copy import HostCopy
from decent_opt.compression import PHILOX, Key, Sign
from decent_opt.local_steps.cpd.bucket import BucketState, Scratch
from decent_opt.local_steps.cpd.fused_ops import CpuSignOps, TritonSignOps, mix_but_zeros_
from decent_opt.local_steps.messages.message import HEADER_BYTES, flag_empty, payload, seal
from decent_opt.local_steps.messages.stats import RoundStats

Norms = Tensor | tuple[float, float]
"""The squared norms ||x - xhat||^2 and ||x||^2 of one bucket."""


class Term(NamedTuple):
    """A message and its weight in a sum."""

    sender: int
    message: Tensor
    weight: float


class DeltaCodec:
    """Encodes and decodes the messages of one worker, and owns their buffers.

    Args:
        rank: this worker's rank.
        seed: the seed of random compressors, the same on all ranks.
    """

    def __init__(self, rank: int, seed: int) -> None:
        self._rank = rank
        self._seed = seed
        self._round = -1
        self._draws = PHILOX
        self._scratch = Scratch()
        # Buffers are kept for the next round, because the allocator does not always reuse memory freed in pieces.
        self._buffers: dict[int, list[Tensor]] = {}

    def begin_round(self, states: Sequence[BucketState], round: int, draws: str) -> None:
        """Start a round. Until the next call, messages are encoded and decoded with its random numbers.

        Args:
            draws: the generator of random compressors (see `compression.Key`), the same on all ranks.
        """
        self._round = round
        self._draws = draws
        self.reserve(states)
        current = {state.bucket_id for state in states}
        self._buffers = {bucket_id: kept for bucket_id, kept in self._buffers.items() if bucket_id in current}

    def reserve(self, states: Sequence[BucketState]) -> None:
        """Allocate scratch memory for the largest of these buckets. Triton's kernels for signs need none."""
        self._scratch.reserve([state for state in states if not isinstance(state.ops, TritonSignOps)])

    def key(self, sender: int, state: BucketState) -> Key:
        """Return the key from which a random compressor draws for this sender and bucket."""
        return Key(self._seed, self._round, sender, state.bucket_id, self._draws)

    def buffers(self, state: BucketState, count: int, trailer_bytes: int = 0) -> list[Tensor]:
        """Return `count` message buffers for a bucket, with room for a trailer after the compressed difference."""
        nbytes = HEADER_BYTES + state.compressor.nbytes(state.layout, state.bucket.compute_dtype) + trailer_bytes
        device = state.bucket.device
        kept = self._buffers.get(state.bucket_id)
        if not kept or (kept[0].numel(), kept[0].device) != (nbytes, device):
            kept = [torch.empty(nbytes, dtype=torch.uint8, device=device) for _ in range(count)]
            self._buffers[state.bucket_id] = kept
        return kept

    def encode_in_torch(self, state: BucketState, message: Tensor) -> Tensor:
        """Write q = Q(x - xhat) into the message and seal it, without a fused kernel. x need not be finite."""
        difference = self._scratch.of(state)
        state.bucket.read(difference)
        scale = torch.dot(difference, difference)
        torch._foreach_sub_(state.bucket.split(difference), state.copies)
        error = torch.dot(difference, difference)
        # Non-finite values must never reach a peer or a public copy, so the message is marked as empty instead.
        empty = (error < math.inf).logical_not()
        if difference.device.type != "cpu" or empty:
            difference.masked_fill_(empty, 0)
            flag_empty(message, empty)
        state.compressor.encode(difference, state.layout, payload(message), self.key(self._rank, state))
        seal(message)
        return torch.stack([error, scale])

    def decode(self, state: BucketState, terms: Sequence[Term]) -> Tensor:
        """Return sum_j w_j q_j in scratch memory, computed in torch."""
        total = self._scratch.of(state).zero_()
        damping = state.compressor.damping(state.layout)
        for sender, message, weight in terms:
            key = self.key(sender, state)
            state.compressor.decode_add_(total, state.layout, payload(message), weight * damping, key)
        return total

    def add_correction(self, state: BucketState, gamma: float, self_weight: float) -> None:
        """Add gamma times `state.corrections` to the parameters.

        With sign compression, elements that are 0 on all workers stay 0. `fused_ops.py` explains how, and the role of
        `self_weight`.
        """
        bucket = state.bucket
        if isinstance(state.ops, (CpuSignOps, TritonSignOps)):
            state.ops.mix(bucket.pieces, state.corrections, gamma, state.copies, self_weight)
            return
        scratch = self._scratch.of(state)
        if isinstance(state.compressor, Sign):
            mix_but_zeros_(bucket, scratch, state.copies, state.corrections, gamma, self_weight)
        elif bucket.dtype == bucket.compute_dtype and not bucket.scattered:
            torch._foreach_add_(bucket.pieces, state.corrections, alpha=gamma)
        else:
            torch.cat(state.corrections, out=scratch)
            bucket.add(scratch.mul_(gamma))


def record_norms(stats: RoundStats, norms: Sequence[Norms]) -> None:
    """Sum the buckets' norms in float64, store them in the statistics, and start copying them to the host."""
    if not norms:
        return
    tensors = [n for n in norms if isinstance(n, Tensor)]
    numbers = [n for n in norms if not isinstance(n, Tensor)]
    if numbers:
        tensors.append(torch.tensor([sum(column) for column in zip(*numbers, strict=True)], dtype=torch.float64))
    if len(numbers) == len(norms):
        total = tensors[0]
    else:
        total = torch.stack([n.to(tensors[0]) for n in tensors]).double().sum(dim=0)
    stats.norms = HostCopy(total)
    stats.error, stats.scale = total
