"""Skip a framework's broadcast of tensors that all ranks already have, such as pretrained weights.

Only the content decides, and whatever differs on any rank takes the framework's own broadcast, so the result is
bit-identical. The checksums travel over the framework's process group, and need no connection of ours.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import compress

import torch
import torch.distributed as dist
from torch import Tensor

from decent_opt.compression import lossless

_SMALL_BYTES = 2**14  # Less than this arrives as soon as its checksums would.


@torch.inference_mode(False)  # gloo's threads cannot write to inference tensors.
def differing_tensors(tensors: Sequence[Tensor], group: dist.ProcessGroup | None) -> list[Tensor]:
    """Return the tensors that still need a broadcast. Collective, with one all-reduce and one host synchronization."""
    is_small = sum(tensor.numel() * tensor.itemsize for tensor in tensors) < _SMALL_BYTES
    if is_small or dist.get_world_size(group) == 1 or tensors[0].device.type not in ("cpu", "cuda"):
        return list(tensors)
    device = tensors[0].device
    unique = torch.full((), dist.get_rank(group), dtype=torch.int64, device=device)
    own = torch.stack([checksum_of(tensor).to(device) if is_readable(tensor) else unique for tensor in tensors])
    extremes = torch.stack([own, ~own])
    dist.all_reduce(extremes, dist.ReduceOp.MAX, group)
    return list(compress(tensors, (extremes[0] != ~extremes[1]).tolist()))


def is_readable(tensor: object) -> bool:
    """Return whether a detached tensor's bytes are its values, which is not so for a subclass or a sparse tensor."""
    return type(tensor) is Tensor and tensor.layout == torch.strided and not (tensor.is_meta or tensor.is_quantized)


def checksum_of(tensor: Tensor) -> Tensor:
    """Return the checksum of a readable tensor of any shape, without waiting for its device."""
    return lossless.checksum(tensor.resolve_conj().resolve_neg().contiguous().view(-1))
