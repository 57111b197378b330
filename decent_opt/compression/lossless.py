"""The lossless codec for weight differences: its messages, and the choice between its C, Triton and torch code.

A message starts with two int64 checksums, of its body and of the decoded tensor. A body that is as long as the tensor
is the tensor itself. `lossless_reference.py` has the format of shorter ones. All implementations give the same bytes.

Tensors must be one-dimensional and contiguous. They may have any dtype and alignment.
"""

from __future__ import annotations

from typing import Protocol

import torch
from torch import Tensor

from decent_opt.compression import lossless_reference as reference
from decent_opt.errors import DecentError
from decent_opt.native import cpu, lossless_cpu

HEADER_BYTES = 16

_HALF = (torch.bfloat16, torch.float16)


class DamagedMessage(DecentError):
    """Raised when a message is damaged, or was encoded against another base."""


def checksum(tensor: Tensor) -> Tensor:
    """Return a 64-bit hash of a tensor's bytes as an int64 scalar on its device, without waiting for the device."""
    return _implementation(tensor.device).checksum(_bytes("tensor", tensor))


def encode(new: Tensor, old: Tensor | None) -> Tensor:
    """Return a uint8 message of at most `new.nbytes + HEADER_BYTES` that turns `old` into `new`.

    If `old` is None, the message decodes over any base.
    """
    if old is not None and (old.shape, old.dtype, old.device) != (new.shape, new.dtype, new.device):
        raise ValueError(f"old must match new, which is {_describe(new)}, got {_describe(old)}.")
    implementation = _implementation(new.device)
    data = _bytes("new", new)
    result_checksum = implementation.checksum(data)
    if old is not None and len(data):
        body = implementation.encode(data, _bytes("old", old), new.dtype in _HALF)
        if len(body) < len(data):
            return torch.cat([_header(implementation.checksum(body), result_checksum), body])
    return torch.cat([_header(result_checksum, result_checksum), data])


@torch.inference_mode()  # allows writing to tensors that were created in either mode
def decode_(message: Tensor, base: Tensor) -> None:
    """Turn `base` into the encoded tensor in place, without incrementing its version counter.

    Raises:
        DamagedMessage: If the message is damaged or the result is wrong. The contents of `base` are then undefined.
    """
    if message.dtype != torch.uint8 or message.device != base.device:
        raise ValueError(f"message must be torch.uint8 on {base.device}, got {_describe(message)}.")
    implementation = _implementation(base.device)
    data = _bytes("base", base)
    body = _bytes("message", message)[HEADER_BYTES:]
    longest = HEADER_BYTES + len(data)
    if not HEADER_BYTES <= len(message) <= longest:
        raise DamagedMessage(f"A message of weights must have {HEADER_BYTES} to {longest} bytes, got {len(message)}.")

    body_checksum = implementation.checksum(body)
    if len(body) == len(data):
        data.copy_(body)
        result_checksum = body_checksum
    else:
        implementation.decode_(body, data, base.dtype in _HALF)
        result_checksum = implementation.checksum(data)

    # Both are compared at the end, so that the host waits for a GPU only once.
    matches = _header(body_checksum, result_checksum) == message[:HEADER_BYTES]
    body_matches, result_matches = matches.view(2, 8).all(1).tolist()
    if not body_matches:
        raise DamagedMessage(f"A message of weights ({len(message)} bytes) does not match its checksum.")
    if not result_matches:
        raise DamagedMessage(
            f"The decoded weights ({_describe(base)}) do not match the sender's checksum, "
            "so the message was encoded against other weights or its header is damaged."
        )


class _Implementation(Protocol):
    """A module with the functions of `lossless_reference.py`."""

    def checksum(self, data: Tensor) -> Tensor: ...

    def encode(self, new: Tensor, old: Tensor, is_half: bool) -> Tensor: ...

    def decode_(self, body: Tensor, base: Tensor, is_half: bool) -> None: ...


def _implementation(device: torch.device) -> _Implementation:
    if device.type == "cpu" and cpu.available():
        return lossless_cpu
    return reference


def _header(body_checksum: Tensor, result_checksum: Tensor) -> Tensor:
    return torch.stack([body_checksum, result_checksum]).view(torch.uint8)


def _bytes(name: str, tensor: Tensor) -> Tensor:
    """Return a uint8 view that does not share the tensor's version counter."""
    if tensor.dim() != 1 or not tensor.is_contiguous():
        raise ValueError(
            f"{name} must be one-dimensional and contiguous, got {_describe(tensor)} with strides {tensor.stride()}."
        )
    # A contiguous tensor of less than two elements can have any stride, but `view` requires 1.
    return tensor.data.as_strided(tensor.shape, (1,)).view(torch.uint8)


def _describe(tensor: Tensor) -> str:
    return f"{tensor.dtype} of shape {tuple(tensor.shape)} on {tensor.device}"
