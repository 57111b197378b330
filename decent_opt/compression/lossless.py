"""The lossless codec for weight differences: its messages, and the choice between its C, Triton and torch code.

A message starts with two int64 checksums, of its body and of the decoded tensor. A body that is as long as the tensor
is the tensor itself. `lossless_reference.py` has the format of shorter ones. All implementations give the same bytes.

Tensors must be one-dimensional and contiguous. They may have any dtype and alignment.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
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


def checksums(tensors: Sequence[Tensor]) -> Tensor:
    """Return the `checksum` of each of some tensors on one device. With the Triton kernels, that takes one launch."""
    device = tensors[0].device
    if _implementation(device) is not lossless_gpu:
        return torch.stack([checksum(tensor) for tensor in tensors])
    for tensor in tensors:
        _check("tensors", tensor, device)
    return lossless_gpu.checksums(tensors)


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


class Bodies:
    """Encodes many tensors into bodies that follow each other in a buffer, as far as they fit.

    With the Triton kernels, neither this nor `decode_body_` waits for the device.

    Args:
        memory: The uint8 buffer, with a length from `room_for`.
        count: The number of bodies.

    Attributes:
        sizes: The bytes of each body, on the device. Send the tensor itself instead of a body that is not shorter.
    """

    def __init__(self, memory: Tensor, count: int) -> None:
        self._implementation = _implementation(memory.device)
        self._memory = memory.zero_() if self._implementation is lossless_gpu else memory
        self._count = 0
        self._nbytes = 0
        self.sizes = memory.new_zeros(count, dtype=torch.int64)

    @staticmethod
    def room_for(nbytes: int) -> int:
        """Return the length of a buffer for so many bytes. The kernels write whole words."""
        return max(4, nbytes + -nbytes % 4)

    def append(self, new: Sequence[Tensor], old: Sequence[Tensor]) -> None:
        """Add the bodies that turn each of `old` into its `new`. All are nonempty and have one dtype."""
        if self._count + len(new) > len(self.sizes):
            raise ValueError(f"There must be at most {len(self.sizes)} bodies, got {self._count + len(new)}.")
        for one, other in zip(new, old, strict=True):
            _check("new", one, self._memory.device)
            _check("old", other, self._memory.device)
            if other.nbytes != one.nbytes:
                raise ValueError(f"old must match new, which is {_describe(one)}, got {_describe(other)}.")
        is_half = new[0].dtype in _HALF
        if self._implementation is lossless_gpu:
            lossless_gpu.append_bodies(new, old, is_half, self.sizes, self._count, self._memory)
        else:
            for index, (one, other) in enumerate(zip(new, old, strict=True), self._count):
                body = self._implementation.encode(_bytes("new", one), _bytes("old", other), is_half)
                self.sizes[index].fill_(len(body))
                self._nbytes += len(body)
                if self._nbytes <= len(self._memory):
                    self._memory[self._nbytes - len(body) : self._nbytes].copy_(body)
        self._count += len(new)

    def split(self, sizes: Sequence[int]) -> list[Tensor]:
        """Return the first bodies, as many as have fit, given the values of `sizes`."""
        stops = [stop for stop in accumulate(sizes) if stop <= len(self._memory)]
        return list(self._memory[: max(stops, default=0)].split_with_sizes(sizes[: len(stops)]))


def raw_body(tensor: Tensor) -> Tensor:
    """Return the body that is the tensor itself."""
    return _bytes("tensor", tensor)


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
    return _tables_work(new, old, device)


def _tables_work(new: Tensor, old: Tensor, device: torch.device) -> bool:
    """Test launches that cover several tensors. The bodies take two calls, and the last one does not fit."""
    spans = [slice(0, 8202), slice(16386, 16400), slice(24000, 33000), slice(2, 90), slice(41, 64)]
    on_device = new.to(device), old.to(device)
    news, olds = ([data[span] for span in spans] for data in on_device)
    if lossless_gpu.checksums(news).tolist() != [int(reference.checksum(new[span])) for span in spans]:
        return False
    bodies = [reference.encode(new[span], old[span], True) for span in spans[:4]]
    expected = torch.cat(bodies[:3])
    out = new.new_zeros(len(expected) // 4 * 4 + 4, device=device)
    sizes = out.new_zeros(4, dtype=torch.int64)
    for first, stop in ((0, 1), (1, 4)):
        lossless_gpu.append_bodies(news[first:stop], olds[first:stop], True, sizes, first, out)
    return sizes.tolist() == list(map(len, bodies)) and torch.equal(out[: len(expected)].cpu(), expected)


def _header(body_checksum: Tensor, result_checksum: Tensor) -> Tensor:
    return torch.stack([body_checksum, result_checksum]).view(torch.uint8)


def _bytes(name: str, tensor: Tensor) -> Tensor:
    """Return a uint8 view that does not share the tensor's version counter."""
    _check(name, tensor, tensor.device)
    # A contiguous tensor of less than two elements can have any stride, but `view` requires 1.
    return tensor.data.as_strided(tensor.shape, (1,)).view(torch.uint8)


def _check(name: str, tensor: Tensor, device: torch.device) -> None:
    if tensor.dim() != 1 or not tensor.is_contiguous():
        raise ValueError(
            f"{name} must be one-dimensional and contiguous, got {_describe(tensor)} with strides {tensor.stride()}."
        )
    if tensor.device != device:  # Triton cannot check the addresses in a table.
        raise ValueError(f"{name} must be on {device}, got {_describe(tensor)}.")


def _describe(tensor: Tensor) -> str:
    return f"{tensor.dtype} of shape {tuple(tensor.shape)} on {tensor.device}"
