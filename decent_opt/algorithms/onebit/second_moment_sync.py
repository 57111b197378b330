"""Adam's second moments with a common model: what is sent to average them, at the end of a bucket's message.

Each worker estimates DDP's second moment alone (`rounds/mean_square.py`). That is noisy, and tied to its own
gradients: a rare word would shorten the steps of the one worker that has seen it. So once in EVERY turns all send their
v_k to the owner, which sends back the mean. Workers step on meanwhile, and keep what they have added since:

    v_k <- v_k + mean_j sent_j - sent_k

Each turn is about another part of the bucket, so that all messages have one length. At the start, when little is known,
a few turns are about all of it. Numbers are sent as logarithms in 8 bits: at most 4.5 % too large or too small, half of
that after the root. v changes by less between two turns, so the grid is shifted each time, or v would stick to it.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from decent_opt.native import cpu, gpu

EVERY = 64  # turns
WHOLE = (4, 8, 16, 32)  # counted from 1
STEPS = 8  # codes for a factor of 2
_HEAD = 8  # bytes for the largest value
_GOLDEN = (5**0.5 - 1) / 2
_SHARES = (0.0, *(2 ** ((code - 255) / STEPS) for code in range(1, 256)))  # of the largest value


def span(turn: int, numel: int) -> slice:
    """The elements of a bucket that its turn, counted from 0, is about."""
    count = turn + 1
    if count < EVERY:
        return slice(0, numel if count in WHOLE else 0)
    part = count % EVERY
    return slice(numel * part // EVERY, numel * (part + 1) // EVERY)


def nbytes(span: slice) -> int:
    """Bytes of a message about these elements."""
    return _HEAD + span.stop - span.start if span.stop > span.start else 0


def encode(values: Tensor, out: Tensor, grid: float = 0) -> None:
    """Fill `out` with numbers >= 0, rounded to the grid of this number; what is not finite counts as 0."""
    if not values.numel():
        return
    shift = 2 ** ((grid * _GOLDEN % 1 - 0.5) / STEPS)
    if _is_native(out) and _is_native(values) and values.dtype == torch.float32:
        cpu.logs_encode(values, shift, out)
        return
    values = values.nan_to_num(nan=0.0, posinf=0.0, neginf=0.0)
    most = values.max() * shift
    out[:_HEAD].view(2, -1).copy_(most.float().view(1).view(torch.uint8))
    codes = values.div_(most).log2_().mul_(STEPS).add_(255).round_()
    out[_HEAD:].copy_(codes.nan_to_num_(nan=0.0, neginf=0.0).clamp_(0, 255))


def decode(message: Tensor) -> Tensor:
    """The numbers, float32."""
    if not message.numel():
        return torch.zeros(0, dtype=torch.float32, device=message.device)
    shares = gpu.table(_SHARES, torch.float32, message.device)
    if _is_native(message):
        cpu.logs_decode(message, shares, values := shares.new_empty(message.numel() - _HEAD))
        return values
    most, codes = message[:_HEAD].clone().view(torch.float32)[0], message[_HEAD:]
    return (shares * most).index_select(0, codes.int())  # int64 would take twice the room


def encode_mean(messages: Sequence[Tensor], out: Tensor, grid: int) -> None:
    """An owner's answer. A mean of 0, also that of no message, tells the workers to keep what they have."""
    mean = torch.zeros(len(out) - _HEAD, dtype=torch.float32, device=out.device)
    for message in messages:
        mean.add_(decode(message), alpha=1 / len(messages))
    encode(mean, out, grid * 2**0.5)  # which is not tied to the grid of the workers


def average_(v: Tensor, sent: Tensor, mean: Tensor, weight: float) -> None:
    """v <- v + weight (mean - sent), but where the mean is 0; `sent` and `mean` are as `decode` returns them.

    Where v is far above the mean, what rounding has added to `sent` may be more than the mean. So v keeps half of that.
    """
    if _is_native(v) and v.dtype == torch.float32:
        cpu.average_squares_(v, sent, mean, weight)
        return
    least = torch.minimum(v, mean * (weight / 2))
    v.add_(mean.addcmul(sent, mean.sign(), value=-1), alpha=weight).clamp_(min=least.to(v.dtype))


def _is_native(tensor: Tensor) -> bool:
    return tensor.is_cpu and tensor.is_contiguous() and cpu.available()
