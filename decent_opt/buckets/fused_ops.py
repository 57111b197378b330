"""CPD-SGDM's steps on a bucket in compiled code, each in one pass over memory. Messages are the same as torch's.

mix:      x <- x + gamma z, but for elements that stay 0
send:     q = Q(x - xhat);  xhat <- xhat + q
absorb:   z <- z + sum_j w_j q_j

Elements that are 0 on all workers have to stay 0: pruned weights, padding rows, whatever no worker trains. A sign is
never 0, so the public copy of such an element goes up and down around 0 by the scale of its chunk, and x <- x + gamma z
would carry that into x. What a worker knows of its neighbours' values is their weighted mean

    xhat + z / (1 - w_kk)

An element that is 0 here stays 0 while this mean is at most `FEW` times the mean |x - xhat| of the elements around it,
which is how far copies are off. If the neighbours train it, the mean soon gets larger, and the element follows. That
needs no message and no state, so a run that is resumed decides alike. Other compressors encode 0 as 0.

Owners with a rate or a momentum amplify the ups and downs of a common model. `slack` times as much is allowed then.
Adam's first steps have one size, so that signs leave little out, and the copies of zeros are off by far more than the
others. So in round t < EARLY_ROUNDS the slack is EARLY_ROUNDS / t times as large.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import compress

import torch
from torch import Tensor

from decent_opt.buckets.bucket import Bucket
from decent_opt.buckets.message import HEADER_BYTES, flag_empty, payload
from decent_opt.compression import Compressor, Key, Layout, Sign
from decent_opt.compression.chunks import count, table
from decent_opt.compression.fused import Fused, Kernels
from decent_opt.native import cpu

FEW = 2.0  # of two workers to eight, whose steps varied by a factor of 4, none was ever off by more than 1.5
EARLY_ROUNDS = 24
AROUND = 2048  # elements
_LARGEST = torch.finfo(torch.float32).max


class CpuSignOps:
    """The steps for signs on the CPU, in C. All lists of tensors are cut as the bucket is.

    Args:
        sign: Q.
        layout: of the bucket's vector.
    """

    def __init__(self, sign: Sign, layout: Layout) -> None:
        self._sign, self._stretches = sign, table(layout, sign.chunk)
        self._bits = HEADER_BYTES + torch.float32.itemsize * count(layout, sign.chunk)  # where they begin in a message

    @classmethod
    def over(cls, bucket: Bucket, compressor: Compressor, layout: Layout) -> CpuSignOps | None:
        """None if torch has to do it: another compressor, dtype or device, or no compiled code."""
        return cls(compressor, layout) if type(compressor) is Sign and bucket.is_native else None

    def mix(
        self,
        x: Sequence[Tensor],
        corrections: Sequence[Tensor],
        gamma: float,
        copies: Sequence[Tensor],
        self_weight: float,
        slack: float = 1.0,
    ) -> bool:
        """x <- x + gamma z; return whether x is finite."""
        reach = 1 / (1 - self_weight) if self_weight < 1 else 0.0
        return cpu.mix_(x, corrections, gamma, copies, FEW * slack, reach)

    def mix_messages(
        self,
        x: Sequence[Tensor],
        messages: Sequence[Tensor],
        weights: Sequence[float],
        copies: Sequence[Tensor],
        moments: Sequence[cpu.Moments | cpu.Drift | None] = (),
        slack: float = 1.0,
    ) -> bool:
        """`mix` with z = sum_j w_j q_j, which is not stored; and what z does to `moments` (`momentum_pull.py`)."""
        cuts = [self._cut(message) for message in messages]
        return cpu.signs_mix_(self._stretches, x, cuts, weights, copies, FEW * slack, moments)

    def encode(
        self,
        x: Sequence[Tensor],
        corrections: Sequence[Tensor],
        gamma: float,
        copies: Sequence[Tensor],
        message: Tensor,
        key: Key,
        update_copies: bool = True,
    ) -> tuple[float, float] | None:
        """Fill the message and, if it `moves` them, the copies; return ||x - xhat||^2 and ||x||^2.

        If x is not finite, return None: the copies are as before, up to rounding, and the message cannot be used.
        """
        assert not gamma, "call `mix` before"
        norms = cpu.signs_encode(self._stretches, x, copies, *self._cut(message), self._sign.gain, update_copies)
        if norms[0] <= _LARGEST:
            return norms
        if update_copies:
            self.accumulate(copies, [message], [-1.0])  # undo what was added before the first such value was found
        return None

    def accumulate(self, corrections: Sequence[Tensor], messages: Sequence[Tensor], weights: Sequence[float]) -> float:
        """z <- z + sum_j w_j q_j; return ||z||."""
        return cpu.signs_add_(self._stretches, corrections, [self._cut(message) for message in messages], weights)

    def _cut(self, message: Tensor) -> tuple[int, int]:
        """As `Sign.cut`, as addresses."""
        return (start := message.data_ptr()) + HEADER_BYTES, start + self._bits


class TritonOps:
    """The steps for signs and whole numbers on a GPU, in Triton. The host does not wait for them.

    A step takes one or two launches for a bucket, however many tensors it has.

    Args:
        compressor: Q.
        layout: of the bucket's vector.
        kernels: those of Q for this layout.
    """

    def __init__(self, compressor: Fused, layout: Layout, kernels: Kernels) -> None:
        self._compressor, self._layout, self._kernels = compressor, layout, kernels
        self._damping = compressor.damping(layout)

    @classmethod
    def over(cls, bucket: Bucket, compressor: Compressor, layout: Layout) -> TritonOps | None:
        """None if torch has to do it: another compressor, dtype or device, or no Triton."""
        if not (bucket.is_plain and isinstance(compressor, Fused) and type(compressor).encode is Fused.encode):
            return None
        kernels = compressor.kernels(layout, bucket.dtype, bucket.device)
        return None if kernels is None else cls(compressor, layout, kernels)

    def mix_messages(
        self, x: Sequence[Tensor], messages: Sequence[Tensor], weights: Sequence[float], copies: Sequence[Tensor]
    ) -> bool:
        """x <- x + sum_j w_j q_j"""
        if messages:
            self.accumulate(x, messages, weights)
            torch.autograd.graph.increment_version(x)
        return True

    def encode(
        self,
        x: Sequence[Tensor],
        corrections: Sequence[Tensor],
        gamma: float,
        copies: Sequence[Tensor],
        message: Tensor,
        key: Key,
        update_copies: bool = True,
    ) -> Tensor:
        """Fill the message and, if it `moves` them, the copies; return ||x - xhat||^2 and ||x||^2, (2,).

        If x is not finite, the copies stay, and the message is marked as an empty update, of zeros.
        """
        scales, codes = self._compressor.cut(payload(message), self._layout, torch.float32)
        norms = self._kernels.measure(x, scales, copies, corrections, gamma)
        empty = norms[0].isfinite().logical_not()
        flag_empty(message, empty)
        scales.masked_fill_(empty, 0)
        self._kernels.encode(x, scales, codes, key, copies, self._damping if update_copies else 0.0)
        if gamma:
            torch.autograd.graph.increment_version(x)
        return norms

    def accumulate(self, corrections: Sequence[Tensor], messages: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
        """z <- z + sum_j w_j q_j; return ||z||."""
        return self._kernels.add(corrections, [payload(m) for m in messages], [self._damping * w for w in weights])


def mix_but_zeros_(
    bucket: Bucket,
    scratch: Tensor,
    copies: list[Tensor],
    corrections: list[Tensor],
    gamma: float,
    self_weight: float,
    slack: float = 1.0,
) -> None:
    """x <- x + gamma z, but for the elements that stay 0; in torch. `scratch`: (numel,), in the dtype to compute in."""
    bucket.read(scratch)
    copy, pull = torch.cat([*copies, *corrections]).view(2, -1)
    # Piece by piece, as in compiled code; on an accelerator all at once, in few kernels.
    vectors = map(bucket.split, (scratch, copy, pull)) if scratch.device.type == "cpu" else ([scratch], [copy], [pull])
    for x, xhat, z in zip(*vectors, strict=True):
        moves_(x, xhat, z, self_weight, slack)
    if bucket.dtype == bucket.compute_dtype and not bucket.scattered:
        torch._foreach_addcmul_(bucket.pieces, corrections, bucket.split(scratch), value=gamma)
    else:
        bucket.add(scratch.mul_(pull).mul_(gamma))


def add_but_to_zeros_(bucket: Bucket, moves: list[Tensor], moved: list[bool]) -> None:
    """x <- x + moves where x is not 0; one for each piece that is `moved`."""
    x = moves[0].new_empty(bucket.numel)
    bucket.read(x)
    zeros = x == 0
    torch._foreach_add_(list(compress(bucket.split(x), moved)), moves)
    bucket.write(x.masked_fill_(zeros, 0))


def moves_(x: Tensor, copy: Tensor, pull: Tensor, self_weight: float, slack: float = 1.0) -> None:
    """x <- 0 where an element stays 0, and 1 elsewhere; for x, xhat and z of shape (n,), in few kernels.

    `native/mix.c` does the same. Triton's kernels do not: float32 parameters on a GPU move everywhere.
    """
    off = x - copy
    mean = (torch.add(copy, pull, alpha=1 / (1 - self_weight)) if self_weight < 1 else copy.clone()).abs_()
    whole = len(x) // AROUND * AROUND
    for start, stop, row in ((0, whole, AROUND), (whole, len(x), len(x) - whole)):
        if start < stop:
            sums = torch.linalg.vector_norm(off[start:stop].view(-1, row), 1, dim=1, keepdim=True)
            mean[start:stop].view(-1, row).gt_(sums.mul_(FEW * slack / row))
    torch.logical_or(x, mean, out=x)
