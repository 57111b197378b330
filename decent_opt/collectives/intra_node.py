"""The exact reduce-scatter and all-gather inside a host, around the quantized all-reduce across hosts.

They use sends and receives instead of the backend's collectives for two reasons. Spans end at tile boundaries, so they
differ in length. And summing in rank order makes the result independent of the buckets, so a resumed run is bit-exact.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from decent_opt.collectives.scratch import Scratch
from decent_opt.communication.transport import Traffic, Transport, send_and_receive
from decent_opt.compression.base import wide
from decent_opt.native import gpu, hadamard_gpu


def reduce_scatter_(host: Transport, buffer: Tensor, spans: Sequence[slice], scratch: Scratch) -> Traffic:
    """Replace this rank's span of the buffer with its mean over the ranks of the host."""
    own = buffer[spans[host.rank]]
    peers = [peer for peer in range(host.size) if peer != host.rank]
    received = scratch.take(buffer, len(peers) * own.nbytes).view(own.dtype).view(len(peers), len(own))
    sends = {peer: buffer[spans[peer]] for peer in peers}
    traffic = send_and_receive(host, sends, dict(zip(peers, received, strict=True)))
    mean_(own, received, host.rank)
    return traffic


def mean_(own: Tensor, received: Tensor, rank: int) -> None:
    """Replace this rank's values with the mean of them and the other ranks' rows, summed in rank order."""
    if not len(own):
        return
    if has_kernels(own.device, own.dtype):
        hadamard_gpu.mean_in_order_(own, received, rank)
    else:
        _mean_in_order_(own, received, rank)


def all_gather_(host: Transport, buffer: Tensor, spans: Sequence[slice]) -> Traffic:
    """Copy every rank's span to the buffers of the other ranks of the host."""
    others = {peer: buffer[spans[peer]] for peer in range(host.size) if peer != host.rank}
    return send_and_receive(host, dict.fromkeys(others, buffer[spans[host.rank]]), others)


def has_kernels(device: torch.device, dtype: torch.dtype) -> bool:
    """Return whether the Triton kernel is usable on `device`. The first call compiles and tests it."""
    return dtype in hadamard_gpu.DTYPES and gpu.usable(device, _SelfTest(dtype))


def _mean_in_order_(own: Tensor, received: Tensor, rank: int) -> None:
    parts = [*received[:rank], own, *received[rank:]]
    total = parts[0].to(wide(own.dtype))  # a float16 sum could overflow
    for part in parts[1:]:
        total += part
    own.copy_(total.div_(len(received) + 1))


@dataclass(frozen=True)
class _SelfTest:
    """Compares the Triton kernel for this dtype with the torch code on the CPU."""

    dtype: torch.dtype

    def __call__(self, device: torch.device) -> bool:
        expected = gpu.random(4, 5000, torch.device("cpu")).to(self.dtype)
        actual = expected.to(device, copy=True)
        _mean_in_order_(expected[0], expected[1:], rank=2)
        hadamard_gpu.mean_in_order_(actual[0], actual[1:], rank=2)
        return torch.equal(actual[0].cpu(), expected[0])
