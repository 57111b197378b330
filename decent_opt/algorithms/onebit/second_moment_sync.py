"""Average Adam's second moments across workers in 1-bit sync, using a payload appended to each bucket's message.

Each worker estimates DDP's second moment locally (`second_moment.py`). The estimate is noisy and correlated with the
worker's own gradients: a rare token would shorten the steps of only the worker that saw it. Once every EVERY passes,
all workers therefore send their bias-corrected v_k to the reducer, which returns the mean. A pass is one exchange of
the whole model. Workers continue to step in the meantime, and keep what they have accumulated since sending:

    v_k <- v_k + (beta2^since - beta2^t) (mean_j sent_j - sent_k)

Here t is Adam's step count, and `since` is the number of steps taken since sending. The factor equals
beta2^since (1 - beta2^(t - since)): it undoes the bias correction of the sent values and applies their decay.

Each pass covers a different part of the bucket, so that all messages have the same length. At the start, when the
estimates are still poor, a few passes cover the whole bucket.

Values are sent as 8-bit logarithms, with a relative error of at most 4.5%, or half of that after the square root. v
changes by less than this between two syncs, so the quantization grid is shifted each time. Otherwise, v would stick to
the grid points.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate

import torch
from torch import Tensor

from decent_opt.native import cpu, gpu

EVERY = 64  # Passes between two averages of the same element.
WHOLE = (4, 8, 16, 32)  # Passes, counted from 1, that cover the whole bucket while the estimates are still poor.
STEPS = 8  # Codes per factor of 2, which limits the relative error to 4.5%.
HEAD = 8  # Bytes in the header, which holds the largest value.
_MAX_CODE = 255  # The code of the largest value. Code 0 stands for 0.
_GOLDEN = (5**0.5 - 1) / 2  # Multiples of the golden ratio modulo 1 spread the grid shifts evenly.
# The value of each code, as a fraction of the largest value.
_SHARES = (0.0, *(2 ** ((code - _MAX_CODE) / STEPS) for code in range(1, _MAX_CODE + 1)))


def span(turn: int, numel: int) -> slice:
    """Return the elements of a bucket whose second moments are averaged in pass `turn`, counted from 0."""
    count = turn + 1
    if count < EVERY:
        return slice(0, numel if count in WHOLE else 0)
    part = count % EVERY
    return slice(numel * part // EVERY, numel * (part + 1) // EVERY)


def nbytes(span: slice) -> int:
    """Return the size in bytes of the payload for the elements in `span`."""
    return HEAD + span.stop - span.start if span.stop > span.start else 0


def encode(values: Tensor, out: Tensor, grid: float = 0) -> None:
    """Encode non-negative values into `out` as 8-bit logarithms.

    Args:
        values: The values to encode. Non-finite values are encoded as 0.
        out: A uint8 tensor with the size that `nbytes` returns.
        grid: A number that selects the shift of the quantization grid.
    """
    if not values.numel():
        return
    if _is_native(out) and _is_native(values) and values.dtype == torch.float32:
        cpu.logs_encode(values, _shift(grid), out)
    elif _suits_triton([values], out.device):
        gpu.logs_encode([gpu.Slice(values, 0, 1.0)], _shift(grid), out)
    else:
        _encode_in_torch(values, _shift(grid), out)


def encode_slices(slices: Sequence[gpu.Slice], out: Tensor, grid: float) -> None:
    """Encode factor v of each slice into its part of `out`, and 0 for the elements that no slice covers."""
    numel = max(0, len(out) - HEAD)
    if slices and _suits_triton([part.v for part in slices], out.device):
        if sum(part.v.numel() for part in slices) < numel:
            out.zero_()
        gpu.logs_encode(slices, _shift(grid), out)
        return
    values = torch.zeros(numel, dtype=torch.float32, device=out.device)
    for v, offset, factor in slices:
        values[offset : offset + len(v)].add_(v, alpha=factor)
    encode(values, out, grid)


def decode(message: Tensor) -> Tensor:
    """Decode a payload into float32 values."""
    if not message.numel():
        return torch.zeros(0, dtype=torch.float32, device=message.device)
    if _is_native(message):
        values = torch.empty(message.numel() - HEAD, dtype=torch.float32, device=message.device)
        cpu.logs_decode(message, gpu.table(_SHARES, torch.float32, message.device), values)
        return values
    return _mean_in_triton([message]) if has_kernels(message.device) else _decode_in_torch(message)


def encode_mean(messages: Sequence[Tensor], out: Tensor, grid: int) -> None:
    """Encode the mean of the workers' payloads into `out`, as the reducer's reply.

    A mean of 0, which also results if there are no payloads, tells the workers to keep their own values.
    """
    encode_reply(decode_mean(messages, len(out) - HEAD, out.device), out, grid)


def decode_mean(messages: Sequence[Tensor], numel: int, device: torch.device) -> Tensor:
    """Return the mean of payloads of `numel` elements as float32 values; 0 if there are none."""
    if messages and has_kernels(device):
        return _mean_in_triton(messages)
    mean = torch.zeros(numel, dtype=torch.float32, device=device)
    for message in messages:
        mean.add_(decode(message), alpha=1 / len(messages))
    return mean


def encode_reply(mean: Tensor, out: Tensor, grid: int) -> None:
    """Encode a result of `decode_mean` into `out`."""
    encode(mean, out, grid * 2**0.5)  # The irrational factor decouples this grid from the workers' grid.


def average_(v: Tensor, sent: Tensor, mean: Tensor, weight: float) -> None:
    """Apply v <- v + weight (mean - sent) in place, except where the mean is 0.

    `sent` and `mean` are results of `decode`. Where v is far above the mean, the quantization error in `sent` can
    exceed the mean itself. The result is therefore clamped from below at min(v, weight mean / 2).
    """
    if _is_native(v) and v.dtype == torch.float32:
        cpu.average_squares_(v, sent, mean, weight)
        return
    lower_bound = torch.minimum(v, mean * (weight / 2))
    v.add_(mean.addcmul(sent, mean.sign(), value=-1), alpha=weight).clamp_(min=lower_bound.to(v.dtype))


def average_slices_(slices: Sequence[gpu.Slice], sent: Tensor, mean: Tensor) -> None:
    """Apply `average_` to each slice, with its factor as the weight and with its part of `sent` and `mean`."""
    if _suits_triton([part.v for part in slices], sent.device):
        gpu.average_squares_(slices, sent, mean)
        return
    for v, offset, weight in slices:
        average_(v, sent[offset : offset + len(v)], mean[offset : offset + len(v)], weight)


def has_kernels(device: torch.device) -> bool:
    """Return whether the Triton kernels of this module are usable on `device`.

    The first call compiles them and synchronizes with the device.
    """
    return gpu.usable(device, _alike)


def _shift(grid: float) -> float:
    return float(2 ** ((grid * _GOLDEN % 1 - 0.5) / STEPS))


def _encode_in_torch(values: Tensor, shift: float, out: Tensor) -> None:
    values = values.nan_to_num(nan=0.0, posinf=0.0, neginf=0.0)
    largest = values.max() * shift
    out[:HEAD].view(2, -1).copy_(largest.float().view(1).view(torch.uint8))
    codes = values.div_(largest).log2_().mul_(STEPS).add_(_MAX_CODE).round_()
    out[HEAD:].copy_(codes.nan_to_num_(nan=0.0, neginf=0.0).clamp_(0, _MAX_CODE))


def _decode_in_torch(message: Tensor) -> Tensor:
    shares = gpu.table(_SHARES, torch.float32, message.device)
    largest = message[:HEAD].clone().view(torch.float32)[0]
    return (shares * largest).index_select(0, message[HEAD:].int())  # int64 indices would take twice the memory.


def _mean_in_triton(messages: Sequence[Tensor]) -> Tensor:
    mean = messages[0].new_empty(len(messages[0]) - HEAD, dtype=torch.float32)
    gpu.logs_mean(messages, mean)
    return mean


def _suits_triton(tensors: Sequence[Tensor], device: torch.device) -> bool:
    return has_kernels(device) and all(
        t.dtype in gpu.DTYPES and t.device == device and t.is_contiguous() for t in tensors
    )


def _alike(device: torch.device) -> bool:
    """Return whether the Triton kernels match the PyTorch implementation on sample data, with a slice of each dtype."""
    (pieces,) = gpu.samples(1, device)
    offsets = accumulate(map(len, pieces), initial=0)
    slices = [gpu.Slice(v.square().to(t), at, 0.5) for v, t, at in zip(pieces, gpu.DTYPES, offsets, strict=False)]
    v = torch.cat([part.v.float() for part in slices])
    found, expected, other = torch.zeros(3, HEAD + len(v), dtype=torch.uint8, device=device)
    gpu.logs_encode(slices, 1.01, found)
    _encode_in_torch(0.5 * v, 1.01, expected)
    encodes = int((found != expected).sum()) <= len(v) // 1000  # Halfway between two codes, rounding errors decide.

    _encode_in_torch(v.flip(0), 1.0, other)
    sent = _decode_in_torch(found)
    mean = (sent + _decode_in_torch(other)) / 2
    gpu.average_squares_(slices, sent, mean)
    average_(v, sent, mean, 0.5)
    averaged = zip(slices, v.split(list(map(len, pieces))), strict=True)
    decodes = gpu.are_close([_mean_in_triton([found, other])], [mean])
    return encodes and decodes and all(gpu.are_close([part.v], [piece]) for part, piece in averaged)


def _is_native(tensor: Tensor) -> bool:
    """Return whether the compiled CPU kernels can operate on `tensor`."""
    return tensor.is_cpu and tensor.is_contiguous() and cpu.available()
