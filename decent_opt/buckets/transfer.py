"""The memory that the messages of a compressed all-reduce pass through, between the parameters' device and the network.

Messages travel through host memory. An accelerator holds two of them per bucket: the worker's own, and the mean. Both
have room for a short trailer only. A longer trailer stays in host memory, and visits the device in pieces.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass

import torch
from torch import Tensor

from decent_opt.buckets.compressed import BucketState
from decent_opt.buckets.host_copy import HostCopy, to_device


@dataclass
class Transfer:
    """The two messages of one bucket in one round: q_k, which the worker sends, and b, which it receives.

    Attributes:
        message: q_k on the bucket's device, without a trailer that is too long.
        host_message: all of q_k in host memory, once `download` has been read. On the CPU, this is `message`.
        mean: b on the bucket's device, as long as `message`. On the CPU, it is None until `receive`.
        host_mean: all of b in host memory; None until `receive`.
    """

    state: BucketState
    message: Tensor
    host_message: Tensor
    download: HostCopy
    mean: Tensor | None = None
    host_mean: Tensor | None = None

    @property
    def trailer_is_on_host(self) -> bool:
        """Whether the trailer is too long for the messages on the device."""
        return len(self.message) < len(self.host_message)

    def receive(self, host_mean: Tensor, upload: bool = True) -> None:
        """Take b, and start copying it to the device unless it was computed there."""
        self.host_mean = host_mean
        if self.mean is None:
            self.mean = host_mean
        elif upload:
            to_device(host_mean[: len(self.mean)], self.mean)

    def trailers(self) -> tuple[Tensor, Tensor]:
        """Return the trailers of q_k and b, from the device if it has them."""
        sent, received = (self.host_message, self.host_mean) if self.trailer_is_on_host else (self.message, self.mean)
        assert received is not None
        return self.state.appended(sent), self.state.appended(received)


class HostBuffers:
    """Message buffers in host memory. They are kept between rounds, since new memory costs page faults or pinning."""

    def __init__(self) -> None:
        self._kept: dict[Hashable, Tensor] = {}

    def get(self, key: Hashable, nbytes: int, device: torch.device) -> Tensor:
        """Return the buffer with this key, for a message of a bucket on `device`. It is pinned for CUDA.

        Before writing to it, the host must know that the device has finished the previous round's copies of it.
        """
        kept = self._kept.get((key, device))
        if kept is None or not nbytes <= len(kept) <= 2 * nbytes:
            # The length of a trailer varies by one byte from pass to pass.
            kept = torch.empty(nbytes + 1, dtype=torch.uint8, device="cpu", pin_memory=device.type == "cuda")
            self._kept[key, device] = kept
        return kept[:nbytes]
