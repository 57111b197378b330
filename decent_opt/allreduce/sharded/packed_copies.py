"""Move many small buffers between pinned memory and a GPU with few copies.

CUDA fuses only copies within a device. Buffers that are neighbors in pinned memory, such as the shards of one parameter
from all other hosts, therefore cross PCIe together, into or from a packed tensor on the GPU.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate

import torch
from torch import Tensor

from decent_opt.collectives.memory import joined

MAX_PACKED_BYTES = 2**25  # Larger copies take far longer than their launches.


class PackedCopies:
    """The copies of some flat buffers of one dtype. They do not block the host.

    Attributes:
        numel: The length of the packed tensor.
        is_small: Whether it has at most `MAX_PACKED_BYTES`.
        saves_launches: Whether it pays to go through that tensor, which takes a launch of its own.
    """

    def __init__(self, buffers: Sequence[Tensor]) -> None:
        addresses = [(buffer.untyped_storage().data_ptr(), buffer.storage_offset()) for buffer in buffers]
        order = sorted(range(len(buffers)), key=addresses.__getitem__)
        self._places = sorted(range(len(buffers)), key=order.__getitem__)
        self._sizes = [buffers[index].numel() for index in order]
        *starts, self.numel = accumulate(self._sizes, initial=0)
        self._runs = [run for _, run in joined(starts, [buffers[index] for index in order])]
        self.is_small = sum(buffer.nbytes for buffer in buffers) <= MAX_PACKED_BYTES
        self.saves_launches = self.is_small and len(self._runs) + 1 < len(buffers)

    def parts(self, packed: Tensor) -> list[Tensor]:
        """Return each buffer's place in the packed tensor."""
        parts = packed.split_with_sizes(self._sizes)
        return [parts[place] for place in self._places]

    def upload(self, packed: Tensor) -> None:
        """Fill the packed tensor from the buffers."""
        torch._foreach_copy_(self._runs_in(packed), self._runs, non_blocking=True)

    def download(self, packed: Tensor) -> None:
        """Fill the buffers from the packed tensor."""
        torch._foreach_copy_(self._runs, self._runs_in(packed), non_blocking=True)

    def _runs_in(self, packed: Tensor) -> list[Tensor]:
        return list(packed.split_with_sizes([run.numel() for run in self._runs]))
