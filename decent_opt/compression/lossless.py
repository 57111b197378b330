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
from decent_opt.native import cpu, gpu, lossless_cpu, lossless_gpu

HEADER_BYTES = 16

_HALF = (torch.bfloat16, torch.float16)


class DamagedMessage(DecentError):
    """Raised when a message is damaged, or was encoded against another base."""


def checksum(tensor: Tensor) -> Tensor:
    """Return a 64-bit hash of a tensor's bytes as an int64 scalar on its device, without waiting for the device."""
    return _implementation(tensor.device).checksum(_bytes("tensor", tensor))


def checksums(rows: Tensor) -> Tensor:
    """Return the `checksum` of each row of a matrix. With the Triton kernels, that takes one launch."""
    if rows.stride(1) == 1 and _implementation(rows.device) is lossless_gpu:
        return lossless_gpu.checksum(rows.data.view(torch.uint8))
    return torch.stack([checksum(row) for row in rows])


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
    decode_body_(body, base)
    result_checksum = body_checksum if len(body) == len(data) else implementation.checksum(data)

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


def body_bytes(new: Tensor, old: Tensor) -> Tensor:
    """Return the size of the body for two nonempty tensors, as an int64 scalar on their device.

    With the Triton kernels, neither this nor `encode_body` and `decode_body_` wait for the device.
    """
    implementation = _implementation(new.device)
    arguments = _bytes("new", new), _bytes("old", old), new.dtype in _HALF
    if implementation is lossless_gpu:
        return lossless_gpu.body_bytes(*arguments).clamp(max=new.nbytes)
    return new.new_full((), min(len(implementation.encode(*arguments)), new.nbytes), dtype=torch.int64)


def encode_body(new: Tensor, old: Tensor, body: Tensor) -> None:
    """Fill a body whose size `body_bytes` has given. If the tensors have changed since, it decodes to wrong values."""
    implementation = _implementation(new.device)
    data = _bytes("new", new)
    if len(body) < len(data):
        encode = lossless_gpu.encode_padded if implementation is lossless_gpu else implementation.encode
        data = encode(data, _bytes("old", old), new.dtype in _HALF)[: len(body)]
    body[: len(data)].copy_(data)


def decode_body_(body: Tensor, base: Tensor) -> None:
    """Apply a body to `base` in place. Any body is safe, but the caller must verify the result."""
    data = _bytes("base", base)
    with torch.inference_mode(data.is_inference()):  # an inference tensor can be written only in that mode
        if len(body) == len(data):
            data.copy_(body)
        else:
            _implementation(base.device).decode_(body, data, base.dtype in _HALF)


def has_kernels(device: torch.device) -> bool:
    """Return whether the Triton kernels are usable on `device`. The first call compiles and tests them."""
    return gpu.usable(device, _self_test)


class _Implementation(Protocol):
    """A module with the functions of `lossless_reference.py`."""

    def checksum(self, data: Tensor) -> Tensor: ...

    def encode(self, new: Tensor, old: Tensor, is_half: bool) -> Tensor: ...

    def decode_(self, body: Tensor, base: Tensor, is_half: bool) -> None: ...


def _implementation(device: torch.device) -> _Implementation:
    if device.type == "cpu" and cpu.available():
        return lossless_cpu
    return lossless_gpu if has_kernels(device) else reference


def _self_test(device: torch.device) -> bool:
    """Compare the Triton kernels with the torch code on the CPU, using no peer and no global random state."""
    # Blocks with few changes, none, many and too many to code; the last one is incomplete.
    weights, noise = gpu.random(2, 5 * reference.BLOCK_BYTES // 2, torch.device("cpu")).view(2, 5, -1)
    updates = noise * noise.new_tensor([1e-4, 0, 1e-2, 1e4, 1e-3])[:, None]
    old = weights.bfloat16().flatten()[:-9].view(torch.uint8)
    new = (weights + updates).bfloat16().flatten()[:-9].view(torch.uint8)
    for is_half in (True, False):
        base = old.to(device, copy=True)
        body = lossless_gpu.encode(new.to(device), base, is_half)
        lossless_gpu.decode_(body, base, is_half)
        if not torch.equal(body.cpu(), reference.encode(new, old, is_half)) or not torch.equal(base.cpu(), new):
            return False
    rows = base.unfold(0, reference.BLOCK_BYTES + 8, 2 * reference.BLOCK_BYTES + 1)
    if lossless_gpu.checksum(rows).tolist() != [int(reference.checksum(row)) for row in rows.cpu()]:
        return False
    return all(int(lossless_gpu.checksum(base[start:])) == int(reference.checksum(new[start:])) for start in (0, 1))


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
