"""Fused kernels for the steps of a compressed round on one bucket.

Each step takes one pass over memory, and the messages are the same as those of the torch implementation.

    mix:         x <- x + gamma z, except for elements that stay 0
    encode:      q = Q(x - xhat);  xhat <- xhat + q
    accumulate:  z <- z + sum_j w_j q_j

Elements that are 0 on all workers must stay 0, such as pruned weights, padding rows and anything that no worker trains.
A sign is never 0, so the public copy of such an element oscillates around 0 by the scale of its chunk, and
x <- x + gamma z would carry that oscillation into x. A worker knows only the weighted mean of its neighbors' values:

    xhat + z / (1 - w_kk)

An element that is 0 on this worker stays 0 as long as this mean is at most `FEW` times the mean |x - xhat| of the
surrounding elements, which measures the error of the public copies. If the neighbors train the element, the mean soon
exceeds that threshold and the element follows. The rule needs no communication and no state, so a resumed run makes the
same decisions. Other compressors encode 0 as 0.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from decent_opt.compression import Compressor, Key, Layout, Sign
from decent_opt.compression.chunks import count, table
from decent_opt.compression.fused import Fused, Kernels
from decent_opt.local_steps.messages.message import HEADER_BYTES, flag_empty, payload
from decent_opt.native import cpu, gpu
from decent_opt.replica.bucket import Bucket

# Threshold for keeping zeros. With 2 to 8 workers whose steps varied by a factor of 4, the ratio never exceeded 1.5.
FEW = 2.0
_LARGEST = torch.finfo(torch.float32).max


class CpuSignOps:
    """C kernels for sign compression on the CPU. All tensor lists must be split into the bucket's pieces.

    Args:
        sign: the compressor Q.
        layout: the layout of the bucket's flat vector.
    """

    def __init__(self, sign: Sign, layout: Layout) -> None:
        self._sign = sign
        self._stretches = table(layout, sign.chunk)
        self._bits = HEADER_BYTES + torch.float32.itemsize * count(layout, sign.chunk)  # byte offset of the signs

    @classmethod
    def over(cls, bucket: Bucket, compressor: Compressor, layout: Layout) -> CpuSignOps | None:
        """Return the kernels for a bucket, or None if the compressor, dtype or device is unsupported.

        Also returns None if the C library is not available.
        """
        return cls(compressor, layout) if type(compressor) is Sign and bucket.is_native else None

    def mix(
        self,
        x: Sequence[Tensor],
        corrections: Sequence[Tensor],
        gamma: float,
        copies: Sequence[Tensor],
        self_weight: float,
    ) -> None:
        """Apply x <- x + gamma z."""
        cpu.mix_(x, corrections, gamma, copies, FEW, _reach(self_weight))

    def encode(
        self,
        x: Sequence[Tensor],
        corrections: Sequence[Tensor],
        gamma: float,
        copies: Sequence[Tensor],
        message: Tensor,
        key: Key,
    ) -> tuple[float, float] | None:
        """Encode x - xhat into the message, and update the public copies.

        Returns:
            ||x - xhat||^2 and ||x||^2, or None if x is not finite. In that case the public copies are unchanged up to
            rounding, and the message must not be used.
        """
        assert not gamma, "call `mix` first"
        norms = cpu.signs_encode(self._stretches, x, copies, *self._cut(message), self._sign.gain)
        if norms[0] <= _LARGEST:
            return norms
        self.accumulate(copies, [message], [-1.0])  # undo the updates made before the first non-finite value
        return None

    def accumulate(self, corrections: Sequence[Tensor], messages: Sequence[Tensor], weights: Sequence[float]) -> float:
        """Apply z <- z + sum_j w_j q_j and return ||z||."""
        return cpu.signs_add_(self._stretches, corrections, [self._cut(message) for message in messages], weights)

    def _cut(self, message: Tensor) -> tuple[int, int]:
        """Return the addresses of a message's scales and sign bits, laid out as in `Sign.cut`."""
        start = message.data_ptr()
        return start + HEADER_BYTES, start + self._bits


class TritonSignOps:
    """Triton kernels for sign compression on a GPU, with the methods of `CpuSignOps`. x may have a 16-bit dtype.

    No method syncs with the host, and the number of launches does not depend on the number of tensors.

    Args:
        sign: the compressor Q.
        layout: the layout of the bucket's flat vector.
        kernels: the kernels of Q for this layout.
        remainders: the remainders of the bucket's pieces, if it has any.
    """

    def __init__(self, sign: Sign, layout: Layout, kernels: Kernels, remainders: Sequence[Tensor] = ()) -> None:
        self._sign = sign
        self._layout = layout
        self._kernels = kernels
        self._remainders = remainders

    @classmethod
    def over(cls, bucket: Bucket, compressor: Compressor, layout: Layout) -> TritonSignOps | None:
        """Return the kernels for a bucket, or None if the compressor, dtype or device is unsupported.

        Also returns None if Triton is not available.
        """
        if not (type(compressor) is Sign and suits_triton(bucket) and has_sign_kernels(bucket.device)):
            return None
        kernels = compressor.kernels(layout, torch.float32, bucket.device)
        return None if kernels is None else cls(compressor, layout, kernels, bucket.remainders)

    def mix(
        self,
        x: Sequence[Tensor],
        corrections: Sequence[Tensor],
        gamma: float,
        copies: Sequence[Tensor],
        self_weight: float,
    ) -> None:
        """Apply x <- x + gamma z."""
        gpu.correct_(x, self._remainders, corrections, gamma, copies, FEW, _reach(self_weight))

    def encode(
        self,
        x: Sequence[Tensor],
        corrections: Sequence[Tensor],
        gamma: float,
        copies: Sequence[Tensor],
        message: Tensor,
        key: Key,
    ) -> Tensor:
        """Encode x - xhat into the message, as `TritonOps.encode` does."""
        assert not gamma, "call `mix` first"
        scales, codes = self._cut(message)
        norms = self._kernels.signs(x, scales, codes, copies, self._remainders).sum(0)
        _empty_unless_finite_(message, scales, norms[0])
        self._kernels.add(copies, [payload(message)], [1.0])
        return norms

    def accumulate(self, corrections: Sequence[Tensor], messages: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
        """Apply z <- z + sum_j w_j q_j and return ||z||."""
        return self._kernels.add(corrections, list(map(payload, messages)), weights).sum().sqrt()

    def _cut(self, message: Tensor) -> tuple[Tensor, Tensor]:
        return self._sign.cut(payload(message), self._layout, torch.float32)


class TritonOps:
    """Triton kernels for integer quantization of float32 parameters on a GPU.

    No method syncs with the host. Each step takes one or two launches per bucket, regardless of its number of tensors.

    Args:
        compressor: the compressor Q.
        layout: the layout of the bucket's flat vector.
        kernels: the kernels of Q for this layout.
    """

    def __init__(self, compressor: Fused, layout: Layout, kernels: Kernels) -> None:
        self._compressor = compressor
        self._layout = layout
        self._kernels = kernels
        self._damping = compressor.damping(layout)

    @classmethod
    def over(cls, bucket: Bucket, compressor: Compressor, layout: Layout) -> TritonOps | None:
        """Return the kernels for a bucket, or None if the compressor, dtype or device is unsupported.

        Also returns None if Triton is not available.
        """
        if not (bucket.is_plain and isinstance(compressor, Fused) and type(compressor).encode is Fused.encode):
            return None
        kernels = compressor.kernels(layout, bucket.dtype, bucket.device) if compressor.levels else None
        return None if kernels is None else cls(compressor, layout, kernels)

    def encode(
        self,
        x: Sequence[Tensor],
        corrections: Sequence[Tensor],
        gamma: float,
        copies: Sequence[Tensor],
        message: Tensor,
        key: Key,
    ) -> Tensor:
        """Encode x - xhat into the message, and update the public copies.

        If x is not finite, the public copies are unchanged and the message is marked as an empty update of zeros.

        Returns:
            A tensor of shape (2,) with ||x - xhat||^2 and ||x||^2.
        """
        scales, codes = self._compressor.cut(payload(message), self._layout, torch.float32)
        norms = self._kernels.measure(x, scales, copies, corrections, gamma).sum(0)
        _empty_unless_finite_(message, scales, norms[0])
        self._kernels.encode(x, scales, codes, key, copies, self._damping)
        if gamma:
            torch.autograd.graph.increment_version(x)
        return norms

    def accumulate(self, corrections: Sequence[Tensor], messages: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
        """Apply z <- z + sum_j w_j q_j and return ||z||."""
        damped = [self._damping * weight for weight in weights]
        return self._kernels.add(corrections, list(map(payload, messages)), damped).sum().sqrt()


def suits_triton(bucket: Bucket) -> bool:
    """Return whether a bucket's pieces are views of the parameters, in a dtype that `gpu.correct_` supports."""
    return bucket.dtype in gpu.DTYPES and not bucket.scattered


def has_sign_kernels(device: torch.device) -> bool:
    """Return whether the kernels of `TritonSignOps` are usable on `device`.

    The first call compiles them and synchronizes with the device.
    """
    return gpu.usable(device, _alike)


def sample_bucket(dtype: torch.dtype, device: torch.device) -> Bucket:
    """Return a bucket of `gpu.samples` with some zeros, for testing a kernel. With 16 bits, it has remainders."""
    (values,) = gpu.samples(1, device)
    values[1][::3].zero_()
    bucket = Bucket(dtype, device, [torch.empty_like(v, dtype=dtype) for v in values], numel=sum(map(len, values)))
    if dtype != torch.float32:
        bucket.remainders = [torch.empty_like(v) for v in values]
    bucket.write(torch.cat(values))
    return bucket


def values_of(bucket: Bucket) -> Tensor:
    """Return a flat copy of a bucket's values in its compute dtype."""
    values = torch.empty(bucket.numel, dtype=bucket.compute_dtype, device=bucket.device)
    bucket.read(values)
    return values


def mix_but_zeros_(
    bucket: Bucket,
    scratch: Tensor,
    copies: list[Tensor],
    corrections: list[Tensor],
    gamma: float,
    self_weight: float,
) -> None:
    """Apply x <- x + gamma z with torch operations, skipping the elements that stay 0.

    Args:
        scratch: a tensor of shape (numel,) in the bucket's compute dtype.
    """
    bucket.read(scratch)
    copy, pull = torch.cat([*copies, *corrections]).view(2, -1)
    # On the CPU, work piece by piece like the C kernel. On an accelerator, use the whole bucket to save launches.
    vectors = map(bucket.split, (scratch, copy, pull)) if scratch.device.type == "cpu" else ([scratch], [copy], [pull])
    for x, xhat, z in zip(*vectors, strict=True):
        moves_(x, xhat, z, self_weight)
    if bucket.dtype == bucket.compute_dtype and not bucket.scattered:
        torch._foreach_addcmul_(bucket.pieces, corrections, bucket.split(scratch), value=gamma)
    else:
        bucket.add(scratch.mul_(pull).mul_(gamma))


def moves_(x: Tensor, copy: Tensor, pull: Tensor, self_weight: float) -> None:
    """Overwrite x with a mask that is 0 where an element stays 0, and 1 elsewhere.

    x, `copy` (xhat) and `pull` (z) have shape (n,). The mask takes only a few kernel launches. `native/mix.c` and
    the Triton kernel `correct` apply the same rule.
    """
    error = x - copy
    mean = torch.add(copy, pull, alpha=1 / (1 - self_weight)) if self_weight < 1 else copy.clone()
    mean.abs_()
    whole = len(x) // gpu.AROUND * gpu.AROUND
    for start, stop, row in ((0, whole, gpu.AROUND), (whole, len(x), len(x) - whole)):
        if start < stop:
            sums = torch.linalg.vector_norm(error[start:stop].view(-1, row), 1, dim=1, keepdim=True)
            mean[start:stop].view(-1, row).gt_(sums.mul_(FEW / row))
    torch.logical_or(x, mean, out=x)


def _reach(self_weight: float) -> float:
    """Return the factor of z in the neighbors' mean, xhat + z / (1 - w_kk)."""
    return 1 / (1 - self_weight) if self_weight < 1 else 0.0


def _empty_unless_finite_(message: Tensor, scales: Tensor, error: Tensor) -> None:
    """Turn a message into an empty update of zeros if the scalar `error` is not finite, without a host sync."""
    empty = (error <= _LARGEST).logical_not()
    flag_empty(message, empty)
    scales.masked_fill_(empty, 0)


def _alike(device: torch.device) -> bool:
    """Return whether `TritonSignOps` encodes and mixes sample data as torch does, in every dtype."""
    sign = Sign(1000)
    key = Key()
    _, copies = gpu.samples(2, device)
    layout = Layout(((sum(map(len, copies)), 1),))
    kernels = Kernels(sign, layout, device)
    message = torch.zeros(HEADER_BYTES + sign.nbytes(layout, torch.float32), dtype=torch.uint8, device=device)

    def compressed(values: Tensor) -> Tensor:
        encoded = torch.empty_like(payload(message))
        sign.encode_in_torch(values, layout, encoded, key)
        result = torch.zeros_like(values)
        sign.decode_add_in_torch_(result, layout, encoded, 1.0)
        return result

    found = []
    expected = []
    for dtype in gpu.DTYPES:
        bucket = sample_bucket(dtype, device)
        ops = TritonSignOps(sign, layout, kernels, bucket.remainders)
        x = values_of(bucket)
        q = compressed(x - torch.cat(copies))
        xhat = [copy.clone() for copy in copies]
        z = [torch.zeros_like(copy) for copy in copies]
        ops.encode(bucket.pieces, [], 0.0, xhat, message, key)
        ops.accumulate(z, [message, message], [0.75, -0.25])
        ops.mix(bucket.pieces, z, 0.5, copies, self_weight=0.75)
        mask = x.clone()
        for parts in zip(bucket.split(mask), copies, bucket.split(0.5 * q), strict=True):
            moves_(*parts, self_weight=0.75)
        found += [values_of(bucket), torch.cat(xhat)]
        expected += [x + 0.25 * q * mask, torch.cat(copies) + q]
    return gpu.are_close(found, expected)
