"""Checksums for comparing tensors across workers without sending them, and detection of shared memory."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from decent_opt.communication.host_copy import HostCopy
from decent_opt.compression import lossless, lossless_reference
from decent_opt.replica.bucket import flatten
from decent_opt.replica.buffer_rules import is_averageable


class Checksums:
    """Computes a 64-bit checksum and an `is_averageable` flag for each named tensor.

    The checksum depends on the values and on their order. Both results are computed on the tensor's device and copied
    to the host together.
    """

    def __init__(self, tensors: dict[str, Tensor]) -> None:
        self.tensors = tensors
        sums: dict[torch.device, list[Tensor]] = {}
        for tensor in tensors.values():
            sums.setdefault(tensor.device, []).append(torch.stack([_checksum(tensor), is_averageable(tensor)]))
        self._sums = {device: HostCopy(torch.stack(of_device)) for device, of_device in sums.items()}

    def read(self) -> dict[str, int]:
        """Return the checksums by name. The host synchronizes once for all tensors."""
        return self._column(0)

    def averageable(self) -> dict[str, bool]:
        """Return, by name, whether averaging each tensor is meaningful (see `buffer_rules.py`)."""
        return {name: bool(answer) for name, answer in self._column(1).items()}

    def _column(self, index: int) -> dict[str, int]:
        found = {device: iter(sums.read()[:, index].tolist()) for device, sums in self._sums.items()}
        return {name: next(found[tensor.device]) for name, tensor in self.tensors.items()}


class PendingChecksums:
    """The checksums of the tensors' present values, which the host reads later. It keeps none of the tensors alive."""

    def __init__(self, tensors: dict[str, Tensor]) -> None:
        self._devices = {name: tensor.device for name, tensor in tensors.items()}
        sums: dict[torch.device, list[Tensor]] = {}
        for tensor in tensors.values():
            sums.setdefault(tensor.device, []).append(_checksum(tensor))
        self._sums = {device: HostCopy(torch.stack(of_device)) for device, of_device in sums.items()}

    def is_ready(self) -> bool:
        """Return whether `read` would not wait."""
        return all(sums.is_ready() for sums in self._sums.values())

    def read(self) -> dict[str, int]:
        """Return the checksums by name, in the order of the tensors."""
        found = {device: iter(sums.read().tolist()) for device, sums in self._sums.items()}
        return {name: next(found[device]) for name, device in self._devices.items()}


def checksums(tensors: dict[str, Tensor]) -> dict[str, int]:
    """Return the checksum of each tensor by name, synchronizing with the device."""
    return PendingChecksums(tensors).read()


def inner_tensors(tensor: Tensor) -> list[Tensor]:
    """Return the tensors in which a subclass stores its values, such as the codes and scales of 8-bit moments.

    The list is empty for an ordinary tensor and for a DTensor.
    """
    if isinstance(tensor, DTensor) or not hasattr(tensor, "__tensor_flatten__"):
        return []
    members = [getattr(tensor, name) for name in tensor.__tensor_flatten__()[0]]
    return [inner for member in members for inner in inner_tensors(member) or [member]]


class MemoryRanges:
    """The address ranges that a set of tensors occupies.

    `tensor in ranges` is True if the tensor overlaps any of them, as a view of one of the tensors does.
    """

    def __init__(self, tensors: Iterable[Tensor]) -> None:
        self._begins = list[int]()
        self._ends = list[int]()
        for begin, end in sorted(map(_span, tensors)):
            if self._ends and begin <= self._ends[-1]:
                self._ends[-1] = max(end, self._ends[-1])
            else:
                self._begins.append(begin)
                self._ends.append(end)

    def __contains__(self, tensor: Tensor) -> bool:
        begin, end = _span(tensor)
        index = bisect_left(self._begins, end) - 1  # the last range that starts before the tensor ends
        return index >= 0 and self._ends[index] > begin


def _checksum(tensor: Tensor) -> Tensor:
    if inner := inner_tensors(tensor):
        tensor = torch.stack([_checksum(one).to(tensor.device) for one in inner])
    data = flatten(tensor)[0].view(torch.uint8)
    # The kernels read memory directly, and a subclass may have none of its own.
    return lossless.checksum(data) if type(data) is Tensor else lossless_reference.checksum(data)


def _span(tensor: Tensor) -> tuple[int, int]:
    """Return the address of a tensor's first byte and the address just past its last byte."""
    extent = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True)) + 1
    return tensor.data_ptr(), tensor.data_ptr() + extent * tensor.element_size()
