"""Time the arithmetic of a round on scratch tensors, for `period="auto"`."""

from __future__ import annotations

import time

import torch

from decent_opt.communication.bandwidth_test import synchronize
from decent_opt.compression import PHILOX, Compressor
from decent_opt.local_steps.cpd.bucket import Mixable, cut
from decent_opt.local_steps.cpd.delta import DeltaCodec, Term
from decent_opt.local_steps.messages.message import seal, stamp

_ROW = 1024
_FEW_ROWS = 8
_MAX_ROWS_ON_CPU = 2**12
_MAX_ROWS = 2**14  # An accelerator needs more before its kernels take longer than their launches.
# On a CPU, a real round takes about this many times as long as the sample, according to profiles on emulated hosts.
# Its memory is not in the cache, and sending uses the cores that compute the step.
_CPU_OVERHEAD = 3


def seconds_per_element(compressor: Compressor, numel: int, neighbors: int, device: torch.device) -> float:
    """Return what each of `numel` elements adds to mixing, encoding and decoding, without a round's fixed costs."""
    rows = min(numel // _ROW, _MAX_ROWS_ON_CPU if device.type == "cpu" else _MAX_ROWS)
    if rows < 2 * _FEW_ROWS:
        return 0.0
    few, many = (_time_round(compressor, count, neighbors, device) for count in (_FEW_ROWS, rows))
    overhead = _CPU_OVERHEAD if device.type == "cpu" else 1
    return overhead * max(0.0, many - few) / ((rows - _FEW_ROWS) * _ROW)


@torch.no_grad()
def _time_round(compressor: Compressor, rows: int, neighbors: int, device: torch.device) -> float:
    x = torch.arange(rows * _ROW, dtype=torch.float32, device=device).sin_().view(rows, _ROW)
    (state,) = cut([Mixable(x, torch.zeros_like(x), torch.zeros_like(x), compressor)], x.nbytes)
    codec = DeltaCodec(rank=0, seed=0)
    codec.begin_round([state], 0, PHILOX)
    (message,) = codec.buffers(state, 1)
    terms = [Term(0, message, 0.1)] * (1 + neighbors)
    attempts = []
    for _ in range(3):
        synchronize(device)
        began = time.perf_counter()
        codec.add_correction(state, 0.5, 0.5)
        stamp(message, 0, 0)
        if state.ops is None:
            codec.encode_in_torch(state, message)
            torch._foreach_add_(state.corrections, state.bucket.split(codec.decode(state, terms)))
        else:
            state.ops.encode(state.bucket.pieces, [], 0.0, state.copies, message, codec.key(0, state))
            seal(message)
            state.ops.accumulate(state.corrections, [message] * len(terms), [term.weight for term in terms])
        synchronize(device)
        attempts.append(time.perf_counter() - began)
    return min(attempts)
